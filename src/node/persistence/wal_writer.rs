//! The thread that flushes the write-ahead log, and the task that pauses the log if a flush stalls.
//!
//! An idle writer *sleeps*, and the next record wakes it. After a flush it *lingers*: records accumulate until an
//! acknowledgement waits for one of them, or `LINGER` has passed. A batch therefore shares a write to the file, and no
//! acknowledgement waits for a timer.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use super::wal::Wal;
use crate::types::Process;

/// How long a record stays queued if no acknowledgement waits for it.
const LINGER: Duration = Duration::from_millis(2);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long acknowledgements wait for one write to the log. After that, the node serves without the log.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer they wait for the files to be marked as outdated. If that stalls too, the missing lease renewals in
/// the stamp show that the files are behind (see `freshness`).
const MARK_TIMEOUT: Duration = Duration::from_secs(5);

/// Has the queued records written. Returns only if the thread cannot be started.
pub(super) async fn flush_continuously(wal: &Arc<Wal>, process: &Process) -> Result<(), String> {
    // A thread would make the order of events unrepeatable.
    if process.is_simulated() {
        loop {
            wal.flush();
            wal.has_queued.notified().await;
        }
    }

    start_writer(wal).map_err(|error| format!("cannot start the thread of the write-ahead log: {error}"))?;
    watch_for_stalls(wal, process).await;

    Ok(())
}

/// Starts the thread, unless an earlier incarnation has. It ends when the log is dropped.
fn start_writer(wal: &Arc<Wal>) -> io::Result<()> {
    if wal.writer.get().is_some() {
        return Ok(());
    }

    let weak_wal = Arc::downgrade(wal);
    let writer = thread::Builder::new().name("nats-ring-wal".to_owned()).spawn(move || run_writer(&weak_wal))?;
    let _ = wal.writer.set(writer.thread().clone());

    // Until now, a record could not wake the thread.
    wal.unpark_writer();
    Ok(())
}

/// Holds no strong reference while parked, because that would keep the data directory locked.
fn run_writer(weak_wal: &Weak<Wal>) {
    while let Some(wal) = weak_wal.upgrade() {
        let mut state = wal.state();
        let is_idle = wal.tickets.first_unflushed(&state).is_none();
        state.is_writer_asleep = is_idle;
        drop(state);

        if is_idle {
            drop(wal);
            thread::park();
        } else {
            if catch_unwind(AssertUnwindSafe(|| wal.flush())).is_err() {
                wal.pause_after_panic();
            }

            drop(wal);
            thread::park_timeout(LINGER);
        }
    }
}

/// Pauses the log and releases the acknowledgements whenever a flush takes longer than `WRITE_TIMEOUT`.
async fn watch_for_stalls(wal: &Arc<Wal>, process: &Process) {
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;

        let Some(ticket) = wal.first_unflushed() else { continue };
        watch_flush(wal, process, ticket).await;
    }
}

/// Completes when the flush of `ticket` has returned.
async fn watch_flush(wal: &Arc<Wal>, process: &Process, ticket: u64) {
    // Counted in checks, not read from a clock, so that a process that was frozen does not blame the disk.
    let mut waited = Duration::ZERO;
    let mut is_marked = false;

    while wal.first_unflushed() == Some(ticket) {
        if waited >= WRITE_TIMEOUT {
            let last_ticket = wal.abandon_stalled_write();

            // Once is enough: the mark stays until a flush has returned.
            if !is_marked {
                let task_wal = Arc::clone(wal);
                let mark = process.run_blocking(move || task_wal.write_stamp());
                let _ = tokio::time::timeout(MARK_TIMEOUT, mark).await;
                is_marked = true;
            }

            wal.release(last_ticket);
        }

        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        waited += STALL_CHECK_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::PartitionId;

    #[tokio::test]
    async fn records_are_written_whether_or_not_an_acknowledgement_waits() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let wal = Arc::new(Wal::for_test(folder.path())?);
        start_writer(&wal)?;

        let write_all = async {
            for _ in 0..20 {
                let awaited = wal.log_changes(PartitionId::new(0), &[]);
                if let Some(written) = wal.written(awaited) {
                    written.await;
                }

                wal.log_changes(PartitionId::new(0), &[]);
                while !wal.state().is_writer_asleep {
                    tokio::time::sleep(LINGER).await;
                }

                assert!(wal.written(wal.last_ticket()).is_none());
            }
        };

        tokio::time::timeout(Duration::from_secs(30), write_all).await?;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_flush_pauses_the_log_and_releases_acknowledgements_but_idleness_does_not() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let wal = Arc::new(Wal::for_test(folder.path())?);
        let process = Process::real();
        let mut watch = Box::pin(watch_for_stalls(&wal, &process));
        let _ = tokio::time::timeout(2 * WRITE_TIMEOUT, &mut watch).await;

        // No writer runs, so the record is never flushed.
        let ticket = wal.log_changes(PartitionId::new(0), &[]);
        let _ = tokio::time::timeout(WRITE_TIMEOUT - STALL_CHECK_INTERVAL, &mut watch).await;
        assert!(wal.written(ticket).is_some());
        assert!(!wal.state().health.is_outdated());

        let _ = tokio::time::timeout(4 * STALL_CHECK_INTERVAL, &mut watch).await;
        assert!(wal.written(ticket).is_none());
        assert!(wal.state().health.is_outdated());

        Ok(())
    }
}
