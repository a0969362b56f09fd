//! Sends small requests to one node in one NATS message where they are made at the same moment, and their answers likewise.
//!
//! Nothing waits for a timer, or for another's answer: a bundle leaves once the tasks that can run have run. A subject gets
//! bundles only after its reader has accepted an offer, by the very way that bundled answers will take. So releases that do not know
//! them get none, nor does a node that may not answer so. See `docs/decisions/0023-bundles.md`.

mod queue;
mod wire;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_nats::{Client, Statistics};
use bytes::Bytes;
use tokio::sync::{Notify, mpsc};

use super::link::is_connected;
use super::waiting::{Answerer, InboxError, WaitingRequest, WaitingRequests};
use crate::types::within;
pub(super) use queue::FRAMES_MAX;
use queue::{Bundle, BundleQueue, Peers, Support};
pub(super) use wire::{ACCEPTANCE, ReplyTo, frames};

/// How long a message may wait for room in the client's send queue, which only a stuck server keeps full.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// How a request goes.
pub(super) enum Carriage<'a> {
    /// It is on its way.
    Bundled(WaitingRequest<'a>),
    WithOffer,
    Single,
}

/// The bundles of one connection. What is queued when the last clone is dropped is still sent.
#[derive(Clone)]
pub(crate) struct Bundler {
    outgoing: Arc<Outgoing>,
    wake: mpsc::Sender<()>,
}

struct Outgoing {
    client: Client,
    statistics: Arc<Statistics>,
    inbox: String,
    waiting: Arc<WaitingRequests>,
    peers: Mutex<Peers>,
    queue: Mutex<BundleQueue>,
    /// Some are queued, or being handed to the client. Changed under the queue's lock.
    has_unsent: AtomicBool,
    all_sent: Notify,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Bundler {
    pub(super) fn start(client: Client, inbox: String, waiting: Arc<WaitingRequests>) -> Self {
        let (statistics, (peers, queue, has_unsent, all_sent)) = (client.statistics(), Default::default());
        let outgoing = Arc::new(Outgoing { client, statistics, inbox, waiting, peers, queue, has_unsent, all_sent });
        let (wake, woken) = mpsc::channel(1);
        tokio::spawn(Arc::clone(&outgoing).keep_sending(woken));
        Self { outgoing, wake }
    }

    pub(super) fn request(&self, subject: &str, payload: &[u8]) -> Carriage<'_> {
        let Outgoing { statistics, waiting, peers, .. } = &*self.outgoing;
        let support = locked(peers).support(subject, statistics.connects.load(Ordering::Relaxed));
        let add = |bundle: &mut Bundle| {
            let token = bundle.next_token(|| waiting.reserve(FRAMES_MAX));
            bundle.add(token, payload);
            Carriage::Bundled(waiting.add(token, Answerer::Listener))
        };
        match support {
            Support::Accepted => self.queue(subject, payload.len(), add).unwrap_or(Carriage::Single),
            // Ever more rarely: a server logs each acceptance that it forbids.
            Support::Unknown(requests) if requests.is_power_of_two() => Carriage::WithOffer,
            Support::Unknown(_) => Carriage::Single,
        }
    }

    pub(super) fn accepted(&self, subject: &[u8]) {
        locked(&self.outgoing.peers).accepted(&String::from_utf8_lossy(subject));
    }

    /// The requests in a message to a node, with their reply subjects; `None` where it is no bundle. An offer is accepted.
    pub(crate) fn unbundle(&self, message: &async_nats::Message) -> Option<impl Iterator<Item = (String, Bytes)>> {
        let (inbox, reply_to) = ReplyTo::of(message.reply.as_ref()?)?;
        if let ReplyTo::Offer(_) = reply_to {
            let subject = message.subject.as_bytes();
            self.queue(inbox, subject.len(), |bundle| bundle.add(ACCEPTANCE, subject));
        }
        let addressed = move |(token, payload)| (ReplyTo::Bundled(token).at(inbox), payload);
        matches!(reply_to, ReplyTo::Bundle(_)).then(|| frames(message.payload.clone()).map(addressed))
    }

    /// Whether it is the answer to a request of a bundle, and on its way in one.
    pub(crate) fn answer(&self, subject: &str, payload: &[u8]) -> bool {
        let Some((inbox, ReplyTo::Bundled(token))) = ReplyTo::of(subject) else { return false };
        self.queue(inbox, payload.len(), |bundle| bundle.add(token, payload)).is_some()
    }

    fn queue<T>(&self, to: &str, payload_bytes: usize, add: impl FnOnce(&mut Bundle) -> T) -> Option<T> {
        let mut queue = locked(&self.outgoing.queue);
        let added = add(queue.bundle_for(to, payload_bytes, self.outgoing.client.max_payload())?);
        if !self.outgoing.has_unsent.swap(true, Ordering::AcqRel) {
            let _ = self.wake.try_send(());
        }
        Some(added)
    }

    /// Until the client has all that was bundled so far. Awaited before a message goes by itself: a farewell's answer, or a round
    /// trip, says that all before it has arrived.
    pub(crate) async fn flushed(&self) {
        let Outgoing { queue, has_unsent, all_sent, .. } = &*self.outgoing;
        if !has_unsent.load(Ordering::Acquire) {
            return;
        }
        let sent = {
            let mut queue = locked(queue);
            queue.is_closed = has_unsent.load(Ordering::Acquire);
            queue.is_closed.then(|| all_sent.notified())
        };
        if let Some(sent) = sent {
            sent.await;
        }
    }
}

impl Outgoing {
    async fn keep_sending(self: Arc<Self>, mut woken: mpsc::Receiver<()>) {
        while woken.recv().await.is_some() {
            // A task that is woken runs next, before the others that have something to add.
            tokio::task::yield_now().await;
            while let Some(bundles) = self.take() {
                for bundle in bundles {
                    let tokens = bundle.tokens();
                    if let Err(error) = self.send(bundle).await {
                        tracing::debug!(?error, "bundle not sent");
                        self.waiting.fail(tokens.unwrap_or_default(), &error);
                    }
                }
            }
        }
    }

    fn take(&self) -> Option<Vec<Bundle>> {
        let mut queue = locked(&self.queue);
        if !queue.bundles.is_empty() {
            return Some(std::mem::take(&mut queue.bundles));
        }
        self.has_unsent.store(false, Ordering::Release);
        if std::mem::take(&mut queue.is_closed) {
            self.all_sent.notify_waiters();
        }
        None
    }

    async fn send(&self, bundle: Bundle) -> Result<(), InboxError> {
        if !is_connected(&self.client) {
            return Err(InboxError::Disconnected);
        }
        let publish = async {
            match bundle.tokens().map(|tokens| ReplyTo::Bundle(tokens.start).at(&self.inbox)) {
                Some(reply) => self.client.publish_with_reply(bundle.to, reply, bundle.bytes.into()).await,
                None => self.client.publish(ReplyTo::Answers.at(&bundle.to), bundle.bytes.into()).await,
            }
        };
        InboxError::of_sending(within(SEND_TIMEOUT, pin!(publish)).await)
    }
}
