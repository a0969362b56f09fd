//! Checks that no write begins after its caller's deadline, wherever it waited.

use std::time::Duration;

use super::{HashMap, Held, ensure};

const IN_TIME: &str = "no write begins after its deadline";
/// The timeout of every caller, 5 s, on the slowest permitted clock.
const TIMEOUT: Duration = Duration::from_millis(5270);

/// When each write was issued whose caller has stopped waiting, by value.
#[derive(Default)]
pub(crate) struct Deadlines(HashMap<u64, Duration>);

impl Deadlines {
    pub(crate) fn caller_returned(&mut self, value: u64, issued_at: Duration) {
        self.0.insert(value, issued_at);
    }

    pub(crate) fn write_begins(&self, value: Option<u64>, at: Duration) -> Held {
        let Some((value, issued_at)) = value.and_then(|value| self.0.get_key_value(&value)) else { return Ok(()) };
        ensure(at <= *issued_at + TIMEOUT, IN_TIME, || format!("{value}, issued at {issued_at:?}, begins at {at:?}"))
    }
}
