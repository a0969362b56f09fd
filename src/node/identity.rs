//! Which ring this is, asked of its nodes: for whoever starts where the coordination store has no record of it.
//!
//! In: a request on `<ring>.node.identity`. Out: `meta` as this node knows it. Each node answers from its first agreement on: also
//! while it holds no lease, for then it is asked most.
//!
//! A node that starts says by itself which ring it is of. Who hears of another one by the same name, as over a leaf connection between two
//! sites, warns, and says the same.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;

use super::parts::RingShape;
use crate::coord::{Key, Meta, Record};
use crate::rpc::{Bus, Headers, Message, RequestError, subject};
use crate::types::{BootClock, Clock, RingName, Throttle};

/// The JetStream domain of who asks or says something.
const DOMAIN: &str = "Nats-Ring-Domain";
const WARN_EVERY: Duration = Duration::from_secs(600);
const ANOTHER: &str = "another ring with the same name is reachable, for example over a leaf node or gateway \
         connection, so clients may get responses from the wrong ring; rename one ring (--platform), or \
         stop its subjects from crossing that connection";
/// How long the first of the ring's nodes may take to answer, and how often they are asked at least.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const TRIES: u128 = 2;
/// Questions that may wait unread.
const CAPACITY: usize = 64;
/// Pause before a subscription that ended is made anew.
const RETRY: Duration = Duration::from_millis(500);

/// The ring as this node knows it now. Clones are the same.
#[derive(Debug, Clone)]
pub(super) struct RingIdentity(Arc<Mutex<RingShape>>);

impl RingIdentity {
    pub(super) fn new(shape: RingShape) -> Self {
        Self(Arc::new(Mutex::new(shape)))
    }

    pub(super) fn set(&self, shape: RingShape) {
        *self.shape() = shape;
    }

    fn shape(&self) -> MutexGuard<'_, RingShape> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn text(&self) -> Bytes {
        let RingShape { nonce, generation, partitions, key_hash } = self.shape().clone();
        Record::Meta(Meta { nonce, generation, partitions, key_hash }).encode()
    }

    /// Says to all that can be reached under this ring's name which one it is.
    pub(super) async fn announce(&self, bus: &dyn Bus, ring: &RingName) {
        let (subject, headers, payload) = (subject::identity(ring), from_domain(bus), self.text());
        // Who is not reached now is no danger yet, and says so itself as it comes.
        let _ = bus.publish(Message { subject, headers, payload, ..Message::default() }).await;
    }

    fn is_other(&self, announced: &Message) -> bool {
        let other = Record::decode(&Key::Meta, &announced.payload);
        matches!(other, Ok(Record::Meta(meta)) if meta.nonce != self.shape().nonce)
    }

    /// Answers whoever asks, until it is dropped.
    pub(super) async fn answer(self, bus: Arc<dyn Bus>, ring: RingName) {
        let (warned, told) = (Throttle::new(WARN_EVERY), Throttle::new(WARN_EVERY));
        loop {
            if let Ok(mut questions) = bus.subscribe(&subject::identity(&ring), None, CAPACITY).await {
                while let Some(question) = questions.next().await {
                    let elsewhere = is_elsewhere(&*bus, &question);
                    if elsewhere || self.is_other(&question) {
                        if warned.pass(BootClock.now()).is_some() {
                            tracing::warn!(%ring, "{ANOTHER}");
                        }
                        // Who only asks does not listen yet.
                        if !question.payload.is_empty() && told.pass(BootClock.now()).is_some() {
                            self.announce(&*bus, &ring).await;
                        }
                    }
                    let Some(subject) = question.reply else { continue };
                    // Its ring has a bucket of its own; but silence would be waited for.
                    let payload = if elsewhere { Bytes::new() } else { self.text() };
                    // Who asks does so again.
                    let _ = bus.publish(Message { subject, payload, ..Message::default() }).await;
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

fn from_domain(bus: &dyn Bus) -> Headers {
    bus.domain().map(|domain| (DOMAIN.to_owned(), domain)).into_iter().collect()
}

/// Whether it is from another JetStream domain. Releases before do not say where they are, nor do servers of the same cluster that have no
/// JetStream.
fn is_elsewhere(bus: &dyn Bus, message: &Message) -> bool {
    let from = message.headers.iter().find(|(name, _)| name == DOMAIN).map(|(_, domain)| domain);
    from.zip(bus.domain().as_ref()).is_some_and(|(from, own)| from != own)
}

/// What the first node of the ring answers; `None` where there is none. Nodes that listen and are silent are waited for with this
/// `patience`: they may stand still, and serve again as they wake up.
pub(super) async fn ask(bus: &dyn Bus, ring: &RingName, patience: Duration) -> Option<RingShape> {
    let subject = subject::identity(ring);
    for tried in 1..=TRIES.max(patience.as_millis().div_ceil(ANSWER_TIMEOUT.as_millis())) {
        let answer = bus.request(&subject, from_domain(bus), Bytes::new(), ANSWER_TIMEOUT).await;
        match &answer {
            Ok(answer) => match Record::decode(&Key::Meta, &answer.payload) {
                Ok(Record::Meta(Meta { nonce, generation, partitions, key_hash })) => {
                    return Some(RingShape { nonce, generation, partitions, key_hash });
                }
                _ if answer.payload.is_empty() => {}
                _ => tracing::warn!("cannot decode the response from another node of this ring"),
            },
            Err(RequestError::NoResponders(_)) => return None,
            Err(error) => tracing::debug!(%error, "no node of this ring responded"),
        }
        if tried == TRIES {
            if answer.is_ok() || !do_only_nodes_listen(bus, &subject).await {
                return None;
            }
            tracing::warn!(
                at_most = ?patience,
                "NATS has no metadata for this ring, and its nodes are subscribed but not responding; waiting for them"
            );
        }
    }
    None
}

/// Who listens by a wildcard, as `nats sub '>'` does, also hears the subject beside this one, where no node listens.
async fn do_only_nodes_listen(bus: &dyn Bus, subject: &str) -> bool {
    let beside = bus.request(&format!("{subject}-probe"), Headers::new(), Bytes::new(), ANSWER_TIMEOUT).await;
    matches!(beside, Err(RequestError::NoResponders(_)))
}
