//! Full sync: streams the service's snapshot to a replica, with a window of unacknowledged chunks.
//!
//! A full sync survives a broken connection: an unacknowledged message is retried once the peer responds again, and the
//! snapshot continues from there. It fails if it is cancelled, is rejected, or stalls. Start at `copy`.

use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

use super::drive::Tools;
use super::led::Led;
use super::progress::Copied;
use super::wire::Heard;
use crate::node::hooks::{caught, caught_now};
use crate::replica::{Ask, CHUNK_WINDOW, Failure, Told};
use crate::ring::{Event, SNAPSHOT_FAILED};
use crate::types::{NodeId, Throttle, Time, Version};

/// Upper bound on the message overhead of a chunk.
const AROUND_CHUNK_BYTES: usize = 1024;
/// A full sync fails after this long without an acknowledgement.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// Backoff range for probing an unresponsive peer.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LAST_PAUSE: Duration = Duration::from_secs(1);
/// Interval between progress events.
const TOLD_EVERY: Duration = Duration::from_secs(5);

struct Making<'a> {
    led: &'a Led,
    tools: &'a Tools,
    to: &'a NodeId,
    stream: u64,
    since: Version,
    heard: Mutex<Time>,
    told: Throttle,
}

impl Making<'_> {
    fn now(&self) -> Time {
        self.tools.clock.now()
    }

    /// The owner's last version. Fails if the full sync was cancelled.
    fn tail(&self) -> Result<Version, Failure> {
        self.led.copy_tail(self.to, self.stream).ok_or_else(|| match self.led.outpaced(self.to, self.stream) {
            Some(bytes) => Failure::Told(Told::Refused(format!(
                "more than {bytes} bytes were written to the partition during the full sync: raise --copy-rate or \
                 --copy-parallel, or reduce the write rate"
            ))),
            None => Failure::Timeout,
        })
    }

    fn begin(&self) -> Ask {
        Ask::CopyBegin { epoch: self.led.epoch(), stream: self.stream, since: self.since }
    }

    /// Sends one request. Returns `None` if there was no response.
    async fn ask(&self, ask: &Ask) -> Result<Option<Heard>, Failure> {
        self.tail()?;
        let tools = self.tools;
        match tools.ask_within(self.led.partition(), self.to, (ask, Vec::new()), tools.part_timeout).await {
            Ok(heard) => Ok(Some(heard)),
            Err(Failure::Timeout | Failure::NoResponders) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Sends a message until it gets a response; the receiver ignores duplicates. `part` is called for each attempt so
    /// that its age is current.
    async fn send(&self, part: impl Fn() -> Ask) -> Result<Heard, Failure> {
        let begun = self.now();
        loop {
            if let Some(heard) = self.ask(&part()).await? {
                *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = self.now();
                return Ok(heard);
            }
            self.wait_for_anybody(begun).await?;
        }
    }

    /// Probes the peer with a duplicate `CopyBegin`, which is much cheaper than resending the chunk.
    async fn wait_for_anybody(&self, begun: Time) -> Result<(), Failure> {
        let mut pause = FIRST_PAUSE;
        loop {
            let heard = *self.heard.lock().unwrap_or_else(PoisonError::into_inner);
            if self.now().since(heard.max(begun)) >= STALLED_AFTER {
                return Err(Failure::Timeout);
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LAST_PAUSE);
            if let Some(heard) = self.ask(&self.begin()).await? {
                return expect(heard.told);
            }
        }
    }

    async fn send_chunk(&self, number: u32, made: Time, body: Bytes) -> Result<(), Failure> {
        let (epoch, stream) = (self.led.epoch(), self.stream);
        let part = || Ask::chunk(epoch, stream, number, self.now().since(made), body.clone());
        expect(self.send(part).await?.told)?;
        let copied = self.led.copied_bytes(self.to, self.now(), body.len());
        self.tools.copied_bytes.fetch_add(body.len() as u64, Ordering::Relaxed);
        if let Some(copied) = copied.filter(|copied| copied.took() >= TOLD_EVERY)
            && self.told.pass(self.now()).is_some()
        {
            self.tell_progress(copied);
        }
        Ok(())
    }

    fn tell_progress(&self, copied: Copied) {
        self.tools.events.emit(Event::CopyProgress {
            partition: self.led.partition(),
            to: self.to.node.clone(),
            bytes: copied.bytes,
            of_bytes: copied.total_bytes(),
            bytes_per_second: copied.bytes_per_second(),
            remaining: copied.remaining(),
        });
    }

    /// Sends all chunks of the snapshot within the window, and returns their number.
    async fn send_all(&self) -> Result<u32, Failure> {
        let tools = self.tools;
        let max_bytes = tools.bus.max_payload().saturating_sub(AROUND_CHUNK_BYTES);
        let chunks = tools.service.copy_snapshot(&self.led.grant, max_bytes).await.map_err(failed)?;
        let numbered = chunks.map_err(failed).boxed().zip(futures::stream::iter(0_u32..));
        let paced = numbered.then(|(chunk, number)| async move {
            let body = chunk?;
            let made = tools.clock.now();
            tools.pace.take(body.len()).await;
            Ok::<_, Failure>((number, made, body))
        });
        let answered = paced.boxed().map_ok(|(number, made, body)| self.send_chunk(number, made, body));
        let window = CHUNK_WINDOW as usize;
        answered.try_buffered(window).try_fold(0_u32, |count, ()| async move { Ok(count + 1) }).await
    }

    async fn run(&self) -> Result<(), Failure> {
        expect(self.send(|| self.begin()).await?.told)?;
        let chunks = self.send_all().await?;
        let (epoch, stream, until) = (self.led.epoch(), self.stream, self.tail()?);
        match self.send(|| Ask::CopyEnd { epoch, stream, chunks, until }).await? {
            Heard { told: Told::At(_), short } => {
                self.led.copied_all(self.to, self.now(), short);
                Ok(())
            }
            Heard { told, .. } => Err(Failure::Told(told)),
        }
    }

    fn tell_end(&self, result: &Result<(), Failure>) {
        let Some(copied) = self.led.copied(self.to) else { return };
        let (partition, to) = (self.led.partition(), self.to.node.clone());
        let (bytes, took) = (copied.bytes, copied.took());
        match result {
            Ok(()) => self.tools.events.emit(Event::CopyDone { partition, to: to.clone(), bytes, took }),
            Err(failure) => {
                let reason = reason(failure);
                if reason.starts_with(SNAPSHOT_FAILED) {
                    let (partitions, reason) = (vec![partition], reason.clone());
                    self.tools.events.emit(Event::HookFailed { hook: "snapshot", partitions, reason });
                }
                self.tools.events.emit(Event::CopyFailed { partition, to: to.clone(), bytes, reason });
            }
        }
        if let Some(short) = copied.short {
            let (wanted_bytes, bound_bytes) = (copied.estimate().unwrap_or(bytes), short.bound_bytes);
            let evicted = short.evicted;
            self.tools.events.emit(Event::CopyShort { partition, to, evicted, wanted_bytes, bound_bytes });
        }
    }
}

/// Runs a full sync of the partition to `to`.
pub(super) async fn copy(led: &Led, tools: &Tools, to: &NodeId, stream: u64) -> Result<(), Failure> {
    let Ok(_permit) = tools.copying.acquire().await else { return Err(Failure::Timeout) };
    let since = led.copy_begins(to, stream).ok_or(Failure::Timeout)?;
    let (now, partition) = (tools.clock.now(), led.partition());
    let of_bytes = caught_now(|| tools.service.held_bytes(partition)).unwrap_or_default();
    led.copying_begins(to, Copied::begins(now, of_bytes, tools.pace.bytes_per_second));
    tools.events.emit(Event::CopyStarted { partition, to: to.node.clone(), of_bytes });
    let making = Making { led, tools, to, stream, since, heard: Mutex::new(now), told: Throttle::new(TOLD_EVERY) };
    // A panic in the service's snapshot is an ordinary failure, and the full sync is retried.
    let result = caught(making.run()).await.unwrap_or_else(|panic| Err(failed(panic.into())));
    making.tell_end(&result);
    result
}

fn reason(failure: &Failure) -> String {
    match failure {
        Failure::Told(Told::Refused(why)) => why.clone(),
        Failure::Told(Told::Stale { promised }) => format!("the replica knows a newer owner, at epoch {promised}"),
        Failure::Told(_) => "the replica no longer has the data that was sent".to_owned(),
        Failure::Timeout | Failure::NoResponders => {
            "the full sync was cancelled, or the replica did not respond".to_owned()
        }
    }
}

fn expect(told: Told) -> Result<(), Failure> {
    match told {
        Told::Accepted | Told::At(_) => Ok(()),
        told => Err(Failure::Told(told)),
    }
}

fn failed(error: crate::service::BoxError) -> Failure {
    Failure::Told(Told::Refused(format!("{SNAPSHOT_FAILED}{error}")))
}
