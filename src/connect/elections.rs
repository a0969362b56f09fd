//! Waits for a cluster to elect a leader.
//!
//! A cut route between a leader and a follower makes the follower depose the leader again and again. JetStream then
//! works only between the elections, on every server alike, so a change of server does not help.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::connection::Connection;

/// Servers call an election after 4 to 9 s of silence. It can fail, and a read needs two leaders: that of the stream, and
/// that of JetStream's metadata.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Runs `read`. In a cluster, repeats it for a while if it fails in a way that `is_transient`.
pub(crate) async fn despite_elections<T, E, F>(
    connection: &Connection,
    read: impl Fn() -> F,
    is_transient: fn(&E) -> bool,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let started_at = Instant::now();
    let patience = connection.jetstream_timeout().min(ELECTION_TIMEOUT);

    loop {
        match Box::pin(read()).await {
            Err(error) if is_transient(&error) && connection.may_be_electing() && started_at.elapsed() < patience => {}
            result => return result,
        }

        sleep(RETRY_INTERVAL).await;
    }
}
