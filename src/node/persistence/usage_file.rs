//! Saves the service's record of the state that is in use, as `<ring>.<node>.usage`. The write-ahead log holds no
//! reads, so a service that evicts during a replay needs this to keep the right state.
//!
//! The record is only advice. A file that cannot be written or read is therefore ignored.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::files::DataDir;
use crate::node::base::NodeParts;
use crate::service::Service;

const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The pause between saves as a multiple of the time that the service took, which bounds its share of a core.
const PAUSE_FACTOR: u32 = 100;

pub(super) fn path(dir: &DataDir) -> PathBuf {
    dir.path("usage")
}

pub(super) async fn save_periodically(dir: &Arc<DataDir>, parts: &Arc<NodeParts>) -> Result<(), String> {
    let mut took = Duration::ZERO;

    loop {
        tokio::time::sleep((took * PAUSE_FACTOR).clamp(SAVE_INTERVAL_MIN, SAVE_INTERVAL_MAX)).await;

        let task_dir = Arc::clone(dir);
        let task_parts = Arc::clone(parts);
        let saved = parts.process.run_blocking(move || save(&task_dir, &task_parts)).await;
        took = saved.map_err(|error| error.to_string())?;
    }
}

/// Returns how long the service took to make the record. Blocks.
fn save(dir: &DataDir, parts: &NodeParts) -> Duration {
    let started_at = parts.clock.now();
    let hooks = parts.service.builtin_hooks().persistence;
    let Some(record) = hooks.and_then(|hooks| hooks.usage_record()) else { return Duration::ZERO };
    let took = parts.clock.now().since(started_at);

    if let Err(error) = replace(dir, &record) {
        tracing::debug!(%error, "cannot save which entries are in use");
    }

    took
}

fn replace(dir: &DataDir, record: &[u8]) -> io::Result<()> {
    let mut file = dir.temp_file()?;
    file.write_all(record)?;

    // Otherwise a power failure could leave an empty file in place of the previous record.
    file.as_file().sync_data()?;
    dir.commit(file, &path(dir))
}

/// Runs `replay` while the service has the saved record, or an empty one. Blocks.
pub(super) fn recalling<T>(dir: &DataDir, service: &dyn Service, replay: impl FnOnce() -> T) -> T {
    let Some(hooks) = service.builtin_hooks().persistence else { return replay() };

    let record = std::fs::read(path(dir)).unwrap_or_default();
    hooks.recall_usage(Some(&record));

    let replayed = replay();
    hooks.recall_usage(None);
    replayed
}
