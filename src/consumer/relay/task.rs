//! Runs the relay while this node owns its partition, and stores its record.
//!
//! A message is acknowledged only after a stored record has it as finished. The next relay therefore knows that any
//! other message that is gone was missed.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::commands::serve_commands;
use super::enrolment::Enrolment;
use super::record::RelayRecord;
use super::server::serve_fetches;
use super::shared::{RelayContext, RelayedStream, StoredState};
use super::source::RelaySource;
use super::window::{MissedRange, WindowOutput};
use crate::consumer::context::PartitionContext;
use crate::coord::Revision;
use crate::service::{BoxError, Grant};

/// The time between records. It is shorter while acknowledgements wait for them, because a stream may be nearly full.
const RECORD_INTERVAL: Duration = Duration::from_millis(100);
const ACK_INTERVAL: Duration = Duration::from_millis(20);
/// Large records are written less often, at up to 100 kB/s.
const INTERVAL_PER_BYTE: Duration = Duration::from_micros(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// At a handoff, the relay waits this long for the last reports of partitions that are stopping too.
const LINGER: Duration = Duration::from_millis(100);
/// The owners' own positions make up for a last record that is not stored.
const LAST_RECORD_TIMEOUT: Duration = Duration::from_secs(2);
const LOCAL_REQUESTS_MAX: usize = 8;

/// Runs the relay until `stopped`, which is the work of its own partition.
pub(in crate::consumer) async fn run_beside(
    stream: &Arc<RelayedStream>,
    partition: &PartitionContext,
    stopped: impl Future<Output = ()>,
) {
    let Some(record) =
        partition.retry_until_stopping("cannot load the ring's progress", || load(stream, &partition.grant)).await
    else {
        return;
    };

    let (sender, local_requests) = mpsc::channel(LOCAL_REQUESTS_MAX);
    let node = stream.node().await;
    let relay = Arc::new(RelayContext::new(Arc::clone(stream), node, partition.grant.clone(), record, sender));
    stream.local_relay.send_replace(Arc::downgrade(&relay));

    let mut source = RelaySource::new(&relay);
    let mut writer = RecordWriter { relay: &relay, stored: None, ack_subjects: Vec::new() };

    let serve = async {
        tokio::join!(source.run(), writer.run(), serve_fetches(&relay, local_requests), serve_commands(&relay));
    };
    let stop = async {
        stopped.await;
        sleep(LINGER).await;
    };

    tokio::select! {
        biased;
        () = serve => {}
        () = stop => {}
    }

    let finish = async {
        let _ = tokio::join!(writer.write(), source.write_summary());
        source.mark_stopped().await;
    };

    let _ = timeout(LAST_RECORD_TIMEOUT, finish).await;
}

async fn load(stream: &RelayedStream, grant: &Grant) -> Result<RelayRecord, BoxError> {
    let enrolment = Enrolment::new(stream.consumer.consumers(), &stream.consumer.ring, &stream.consumer.bucket);
    let mut record = enrolment.find().await?.unwrap_or_else(|| stream.initial.clone());

    if record.selection != stream.initial.selection {
        return Err(format!("this ring consumes with {}", record.selection).into());
    }

    if let Some(origin) = stream.consumer.origin(grant)? {
        origin.apply_to(&mut record);
    }

    Ok(record)
}

struct RecordWriter<'a> {
    relay: &'a RelayContext,
    /// The last write, if it succeeded.
    stored: Option<(Revision, RelayRecord)>,
    /// They wait for the next record.
    ack_subjects: Vec<String>,
}

impl RecordWriter<'_> {
    /// Never returns.
    async fn run(&mut self) {
        loop {
            let written = self.write().await;
            let problem = written.as_ref().err().map(|error| format!("cannot store the ring's progress: {error}"));
            self.relay.store_problem.send_replace(problem);

            match written {
                Ok(interval) => {
                    sleep(interval).await;
                    self.relay.wake_recorder.notified().await;
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Stores the record if it has changed, and returns the time until the next.
    async fn write(&mut self) -> Result<Duration, BoxError> {
        let relay = self.relay;
        let (record, rewinds, output) = {
            let mut window = relay.window();
            (window.to_record(), window.rewinds, std::mem::take(&mut window.output))
        };

        self.report_missed(&output);
        self.ack_subjects.extend(output.ack_subjects);

        // Stored first, because the record no longer shows the missed messages.
        let consumer = &relay.stream.consumer;
        consumer.notes.store_missed(&consumer.bucket).await?;

        let state = StoredState { rewinds, position: record.position(), is_paused: record.is_paused };
        let written_bytes = self.store(record).await?;
        if relay.stored.send_replace(Some(state)) != Some(state) {
            relay.wake_server.notify_one();
        }

        let interval = if self.ack_subjects.is_empty() { RECORD_INTERVAL } else { ACK_INTERVAL };
        consumer.client.ack(std::mem::take(&mut self.ack_subjects)).await;

        Ok(if written_bytes == 0 { ACK_INTERVAL } else { interval.max(INTERVAL_PER_BYTE * written_bytes as u32) })
    }

    async fn store(&mut self, record: RelayRecord) -> Result<usize, BoxError> {
        if self.stored.as_ref().is_some_and(|(_, stored)| *stored == record) {
            return Ok(0);
        }

        let stream = &self.relay.stream;
        let mut json = serde_json::to_vec(&record)?;

        // It is read back in Base64.
        if json.len() > stream.consumer.client.max_payload() / 2 {
            json = serde_json::to_vec(&record.clone().summary())?;
        }

        let bytes = json.len();
        let known = self.stored.take().map(|(revision, _)| revision);
        let revision = stream.consumer.bucket.write_record(&self.relay.grant, known, json.into()).await?;
        self.stored = Some((revision, record));

        Ok(bytes)
    }

    fn report_missed(&self, output: &WindowOutput) {
        let consumer = &self.relay.stream.consumer;

        if let Some(replacement) = &output.replacement {
            consumer.report_missed(0, replacement.clone());
        }

        if !output.missed.is_empty() {
            let count = output.missed.iter().map(|range| range.count).sum();
            let ranges = Vec::from_iter(output.missed.iter().map(describe_range)).join(", ");
            let causes = self.relay.removal_causes.borrow();
            let scope = if consumer.settings.filters.is_empty() { "" } else { ", unless the filter excludes them" };

            consumer.report_missed(
                count,
                format!("removed {} before they were handled{scope}: sequences {ranges}", *causes),
            );
        }
    }
}

fn describe_range(&MissedRange { first, last, count }: &MissedRange) -> String {
    if first == last {
        first.to_string()
    } else if count > last - first {
        format!("{first} to {last}")
    } else {
        format!("{first} to {last} ({count} of them)")
    }
}
