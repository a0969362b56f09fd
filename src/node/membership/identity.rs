//! Lets a starting node learn the ring's identity from running nodes when the store has no record of it.
//!
//! The *identity* is the content of the `meta` record: the ring's random ID (`nonce`), generation, partition count and
//! key hash. A request on `<ring>.node.identity` returns the responder's `meta`. A node responds as soon as it has read
//! or created that record, even without a lease, which is when such requests are most likely.
//!
//! A starting node also announces its identity. A node that detects another ring with the same name, for example over a
//! leaf connection, logs a warning and announces its own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::view::IncarnationView;
use crate::coord::{Key, Meta, Record};
use crate::node::base::RingShape;
use crate::rpc::{Bus, Headers, Message, RequestError, subject};
use crate::types::{BootClock, Clock, RingName, Throttle};

/// Header with the sender's JetStream domain.
const DOMAIN_HEADER: &str = "Nats-Ring-Domain";
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
const DUPLICATE_RING_WARNING: &str = "another ring with the same name is reachable, for example over a leaf node or gateway \
         connection, so clients may get responses from the wrong ring; rename one ring (--platform), or \
         stop its subjects from crossing that connection";
/// Timeout for each identity request.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// After this many requests, `query` continues only if nodes are subscribed but silent.
const MIN_ATTEMPTS: u128 = 2;
/// Subscription buffer size.
const SUBSCRIPTION_CAPACITY: usize = 64;
/// Delay before resubscribing.
const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(500);

/// This node's current view of the ring's identity. Clones share the value.
#[derive(Debug, Clone)]
pub(in crate::node) struct RingIdentity {
    shape: Arc<Mutex<RingShape>>,
    exclusive_kind: Option<&'static str>,
}

/// A running node's response to an identity request.
pub(super) struct RunningRing {
    pub(super) shape: RingShape,
    pub(super) exclusive_kind: Option<String>,
    pub(super) longest_lease: Duration,
}

impl RingIdentity {
    pub(in crate::node) fn new(shape: RingShape, exclusive_kind: Option<&'static str>) -> Self {
        Self { shape: Arc::new(Mutex::new(shape)), exclusive_kind }
    }

    pub(in crate::node) fn set(&self, shape: RingShape) {
        *self.shape() = shape;
    }

    fn shape(&self) -> MutexGuard<'_, RingShape> {
        self.shape.lock()
    }

    fn meta(&self) -> Meta {
        let RingShape { nonce, generation, partitions, key_hash } = self.shape().clone();
        let exclusive_kind = self.exclusive_kind.map(str::to_owned);

        Meta { exclusive_kind, ..Meta::new(nonce, generation, partitions, key_hash) }
    }

    /// Announces the identity to every reachable node that uses the same ring name.
    pub(in crate::node) async fn announce(&self, bus: &dyn Bus, ring: &RingName) {
        let subject = subject::identity(ring);
        let headers = domain_header(bus);
        let payload = Record::Meta(self.meta()).encode();

        // A failure is ignored: another ring that cannot be reached does no harm yet, and its nodes announce themselves
        // when they start.
        let _ = bus.publish(Message { subject, headers, payload, ..Message::default() }).await;
    }

    fn is_other_ring(&self, message: &Message) -> bool {
        let record = Record::decode(&Key::Meta, &message.payload);
        matches!(record, Ok(Record::Meta(meta)) if meta.nonce != self.shape().nonce)
    }

    /// Serves identity requests until the future is dropped.
    pub(in crate::node) async fn serve(
        self,
        bus: Arc<dyn Bus>,
        ring: RingName,
        view: watch::Receiver<IncarnationView>,
    ) {
        let warning_throttle = Throttle::new(WARNING_INTERVAL);
        let announce_throttle = Throttle::new(WARNING_INTERVAL);
        loop {
            if let Ok(mut requests) = bus.subscribe(&subject::identity(&ring), None, SUBSCRIPTION_CAPACITY).await {
                while let Some(request) = requests.next().await {
                    let other_domain = is_from_other_domain(&*bus, &request);
                    if other_domain || self.is_other_ring(&request) {
                        if warning_throttle.pass(BootClock.now()).is_some() {
                            tracing::warn!(%ring, "{DUPLICATE_RING_WARNING}");
                        }

                        // Announce only in response to an announcement. An empty payload is an identity request, whose
                        // sender is not subscribed yet.
                        if !request.payload.is_empty() && announce_throttle.pass(BootClock.now()).is_some() {
                            self.announce(&*bus, &ring).await;
                        }
                    }

                    let Some(subject) = request.reply else { continue };

                    // The requester starts the next generation, for which the current leases are the previous ones.
                    let mut meta = self.meta();
                    meta.set_previous_lease(view.borrow().longest_lease());

                    // A node in another domain has its own bucket, so it must not adopt this identity. Send an empty
                    // reply, because it would keep waiting for a subscriber that stays silent.
                    let payload = if other_domain { Bytes::new() } else { Record::Meta(meta).encode() };

                    // The requester retries if the reply is lost.
                    let _ = bus.reply(Message { subject, payload, ..Message::default() }).await;
                }
            }

            tokio::time::sleep(RESUBSCRIBE_DELAY).await;
        }
    }
}

fn domain_header(bus: &dyn Bus) -> Headers {
    bus.domain().map(|domain| (DOMAIN_HEADER.to_owned(), domain)).into_iter().collect()
}

/// Whether the message is from another JetStream domain. Earlier releases send no domain, nor do nodes connected to a
/// server of the same cluster that lacks JetStream.
fn is_from_other_domain(bus: &dyn Bus, message: &Message) -> bool {
    let sender_domain = message.headers.iter().find(|(name, _)| name == DOMAIN_HEADER).map(|(_, domain)| domain);
    sender_domain.zip(bus.domain().as_ref()).is_some_and(|(sender_domain, own_domain)| sender_domain != own_domain)
}

/// Returns the ring's identity and longest lease from the first node that responds, or `None` if there is none. Waits
/// up to `max_wait` for nodes that are subscribed but silent, because they may be paused and resume serving later.
pub(super) async fn query(bus: &dyn Bus, ring: &RingName, max_wait: Duration) -> Option<RunningRing> {
    let subject = subject::identity(ring);
    for attempt in 1..=MIN_ATTEMPTS.max(max_wait.as_millis().div_ceil(RESPONSE_TIMEOUT.as_millis())) {
        let response = bus.request(&subject, domain_header(bus), Bytes::new(), RESPONSE_TIMEOUT).await;
        match &response {
            Ok(response) => match Record::decode(&Key::Meta, &response.payload) {
                Ok(Record::Meta(meta)) => {
                    let longest_lease = meta.previous_lease();
                    let Meta { nonce, generation, partitions, key_hash, exclusive_kind, .. } = meta;
                    let shape = RingShape { nonce, generation, partitions, key_hash };

                    return Some(RunningRing { shape, exclusive_kind, longest_lease });
                }
                _ if response.payload.is_empty() => {}
                _ => tracing::warn!("cannot decode the response from another node of this ring"),
            },
            Err(RequestError::NoResponders(_)) => return None,
            Err(error) => tracing::debug!(%error, "no node of this ring responded"),
        }

        if attempt == MIN_ATTEMPTS {
            // Keep waiting only if the silent subscribers are nodes. An unusable reply, or silence that a wildcard
            // subscriber could explain, ends the search.
            if response.is_ok() || !has_no_wildcard_subscribers(bus, &subject).await {
                return None;
            }

            tracing::warn!(
                at_most = ?max_wait,
                "NATS has no metadata for this ring, and its nodes are subscribed but not responding; waiting for them"
            );
        }
    }

    None
}

/// Detects wildcard subscribers such as `nats sub '>'` by probing a sibling subject that no node subscribes to.
async fn has_no_wildcard_subscribers(bus: &dyn Bus, subject: &str) -> bool {
    let probe = bus.request(&format!("{subject}-probe"), Headers::new(), Bytes::new(), RESPONSE_TIMEOUT).await;
    matches!(probe, Err(RequestError::NoResponders(_)))
}
