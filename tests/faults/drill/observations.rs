//! Records what a drill's clients observed: each key's last acknowledged value, failures and latencies.
//!
//! Each key is written by one client, one write at a time. After a write with an unknown outcome the key is not written
//! again, so its final value must come from either that write or the last acknowledged one.

use std::sync::Mutex;
use std::time::Duration;

use nats_ring::types::Consistency;

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Definitely not executed.
    Refused(String),
    /// It may have been executed.
    Unknown(String),
}

/// The write state of one key.
#[derive(Debug, Clone)]
pub struct KeyAccount {
    pub key: String,
    pub level: Consistency,
    pub acknowledged: Option<u64>,
    /// The value of a write with an unknown outcome. Once this is set, the key is not written again.
    pub open: Option<u64>,
}

impl KeyAccount {
    pub fn new(key: String, level: Consistency) -> Self {
        Self { key, level, acknowledged: None, open: None }
    }

    /// Whether `read` is a valid current value for the key. If not, an acknowledged write was lost.
    pub fn explains(&self, read: Option<u64>) -> bool {
        read == self.acknowledged || (read.is_some() && read == self.open)
    }
}

/// Collects request latencies and failures.
#[derive(Debug, Default)]
pub struct Tally {
    took: Mutex<Vec<Duration>>,
    failed: Mutex<Vec<String>>,
    lost: Mutex<Vec<String>>,
}

impl Tally {
    pub fn answered(&self, took: Duration) {
        self.took.lock().unwrap().push(took);
    }

    pub fn failed(&self, what: String) {
        self.failed.lock().unwrap().push(what);
    }

    pub fn lost(&self, what: String) {
        self.lost.lock().unwrap().push(what);
    }

    /// Takes the results recorded since the previous call.
    pub fn take(&self) -> Figures {
        let mut took = std::mem::take(&mut *self.took.lock().unwrap());
        took.sort_unstable();

        let failed = std::mem::take(&mut *self.failed.lock().unwrap());
        Figures { took, failed, lost: std::mem::take(&mut *self.lost.lock().unwrap()) }
    }
}

/// The results of one interval of a [`Tally`].
#[derive(Debug)]
pub struct Figures {
    /// Latencies of successful requests, sorted.
    took: Vec<Duration>,
    pub failed: Vec<String>,
    /// Reads that missed an acknowledged write.
    pub lost: Vec<String>,
}

impl Figures {
    pub fn answered(&self) -> usize {
        self.took.len()
    }

    fn at(&self, share: f64) -> Duration {
        let last = self.took.len().saturating_sub(1);
        self.took.get((last as f64 * share) as usize).copied().unwrap_or_default()
    }

    /// Formats a one-line, human-readable summary.
    pub fn line(&self, what: &str, lasted: Duration) -> String {
        let rate = self.answered() as f64 / lasted.as_secs_f64();
        let p50 = self.at(0.5);
        let p99 = self.at(0.99);
        let max = self.at(1.0);

        format!(
            "{what:10} {:6} answered in {:4.1} s ({rate:4.0}/s), {} failed, {} lost; p50 {p50:7.1?}  p99 {p99:7.1?}  max {max:7.1?}",
            self.answered(),
            lasted.as_secs_f64(),
            self.failed.len(),
            self.lost.len()
        )
    }
}
