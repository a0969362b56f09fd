//! A bounded queue of log lines, written by a thread of its own, so that a blocked stderr cannot stop a node.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::metrics::traffic::DROPPED_LOG_LINES;

/// Lines are dropped while this many bytes are queued.
const QUEUED_MAX_BYTES: usize = 1 << 20;
/// Writes of up to this size to a pipe are atomic, so lines do not mix with those of the supervising process.
const ATOMIC_WRITE_BYTES: usize = 4096;

#[derive(Default)]
struct QueuedLines {
    bytes: Vec<u8>,
    /// Lines dropped since the last report.
    dropped: u64,
    /// Whether the thread has taken lines that it has not written yet.
    is_writing: bool,
}

/// The queue. Each `write` must be one whole line.
#[derive(Default)]
pub(super) struct LogQueue {
    lines: Mutex<QueuedLines>,
    added: Condvar,
    written: Condvar,
}

impl LogQueue {
    /// Starts the thread that writes to `output`. It calls `report_dropped` when `output` accepts lines again after
    /// some were dropped.
    pub(super) fn start(
        output: impl Write + Send + 'static,
        report_dropped: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let writer = Arc::clone(&queue);
        std::thread::Builder::new().name("log".to_owned()).spawn(move || writer.run(output, report_dropped))?;

        Ok(queue)
    }

    fn lines(&self) -> MutexGuard<'_, QueuedLines> {
        self.lines.lock()
    }

    fn run(&self, mut output: impl Write, report_dropped: impl Fn(u64)) {
        loop {
            let (bytes, dropped) = {
                let mut lines = self.lines();
                self.added.wait_while(&mut lines, |lines| lines.bytes.is_empty());
                lines.is_writing = true;

                (std::mem::take(&mut lines.bytes), std::mem::take(&mut lines.dropped))
            };

            if dropped > 0 {
                report_dropped(dropped);
            }

            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let limit = rest.len().min(ATOMIC_WRITE_BYTES);
                let (whole_lines, later) =
                    rest.split_at(memchr::memrchr(b'\n', &rest[..limit]).map_or(limit, |at| at + 1));
                if output.write_all(whole_lines).is_err() {
                    DROPPED_LOG_LINES
                        .fetch_add(memchr::memchr_iter(b'\n', whole_lines).count() as u64, Ordering::Relaxed);
                }

                rest = later;
            }

            self.lines().is_writing = false;
            self.written.notify_all();
        }
    }

    /// Queues a line even if the queue is full.
    pub(super) fn push_last(&self, line: &str) {
        self.lines().bytes.extend_from_slice(line.as_bytes());
        self.added.notify_one();
    }

    /// Waits up to `timeout` for the queued lines to be written.
    pub(super) fn wait_until_written(&self, timeout: Duration) {
        let is_pending = |lines: &mut QueuedLines| lines.is_writing || !lines.bytes.is_empty();
        self.written.wait_while_for(&mut self.lines(), is_pending, timeout);
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut lines = self.lines();
        if lines.bytes.len() < QUEUED_MAX_BYTES {
            lines.bytes.extend_from_slice(line);
            self.added.notify_one();
        } else {
            lines.dropped += 1;
            DROPPED_LOG_LINES.fetch_add(1, Ordering::Relaxed);
        }

        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn each_line_is_written_whole_and_in_order_or_reported_as_dropped() {
        const LINES: u64 = 5000;

        let (reader, writer) = io::pipe().unwrap();
        let (reports, reported) = sync_channel(16);
        let queue = LogQueue::start(writer, move |dropped| reports.send(dropped).unwrap()).unwrap();

        for number in 0..LINES {
            (&*queue).write_all(format!("{number:0999}\n").as_bytes()).unwrap();
        }

        queue.push_last("end\n");
        let lines = BufReader::new(reader).lines().map(Result::unwrap).take_while(|line| line != "end");
        let numbers: Vec<u64> = lines.map(|line| line.parse().unwrap()).collect();
        let dropped: u64 = reported.try_iter().sum();
        assert!(numbers.is_sorted() && dropped > 0);
        assert_eq!(numbers.len() as u64 + dropped, LINES);
    }
}
