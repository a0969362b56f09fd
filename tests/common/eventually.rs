//! Polls for a condition with a deadline, so that tests need not rely on fixed sleeps.
#![allow(dead_code, unreachable_pub, clippy::disallowed_methods)] // shared by tests; a deadline needs a clock

use std::fmt::Debug;
use std::future::Future;
use std::time::{Duration, Instant};

/// Polling interval.
const POLL: Duration = Duration::from_millis(20);

/// Polls `look` until it returns `Ok`. Panics with the last error once `limit` has passed.
pub async fn eventually<T, E, F, Fut>(limit: Duration, what: &str, mut look: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, E>>,
    E: Debug,
{
    let end = Instant::now() + limit;
    loop {
        match look().await {
            Ok(value) => return value,
            Err(last) => assert!(Instant::now() < end, "not within {limit:?}: {what}; last seen: {last:?}"),
        }

        tokio::time::sleep(POLL).await;
    }
}
