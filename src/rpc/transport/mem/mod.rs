//! An in-memory fake of the bus: one bus per node, each connected to a *switch* that stands in for the NATS server.
//!
//! Delivery is immediate and ordered unless faults are set. All random choices (queue group members, loss, delay and
//! duplication) derive from one seed. `delivery` holds the messages in flight, and `subscriptions` their recipients.
//! `shaping` gives a bus's link a bandwidth and a latency, and `bundles` combines calls as a busy connection does.

mod bundles;
mod delivery;
mod pattern;
mod routed;
mod shaping;
mod subscriptions;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::rpc::wire::{Bus, BusError, Headers, Message, OwnerResponse, RequestError, Source, Subscription};
use crate::types::{Process, RandomSource};

use delivery::DeliveryQueue;
pub use delivery::{BusFaultCounts, BusFaults};
use routed::{INBOX_PREFIX, Routed};
#[cfg(feature = "testing")]
pub use shaping::LinkShape;
pub(crate) use shaping::{Pipe, ShapedLink};
use subscriptions::SubscriptionTable;

/// The NATS server's default.
const MAX_PAYLOAD: usize = 1024 * 1024;

/// Keys are trusted, so a fast hasher without DoS resistance is enough.
type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;

/// The in-memory equivalent of a NATS server. Clones refer to the same switch.
#[derive(Debug, Clone)]
pub struct MemSwitch {
    shared: Arc<SwitchShared>,
}

#[derive(Debug)]
struct SwitchShared {
    state: Mutex<SwitchState>,
    /// Wakes the delivery task when the earliest due time moves earlier.
    wake_delivery: tokio::sync::Notify,
    process: Process,
}

#[derive(Debug)]
struct SwitchState {
    subscriptions: SubscriptionTable,
    /// Pending requests by inbox number. Sending `None` signals "no responders".
    requesters: HashMap<u64, (oneshot::Sender<Option<Message>>, Arc<Port>)>,
    last_inbox: u64,
    deliveries: DeliveryQueue,
    faults: BusFaults,
    fault_counts: BusFaultCounts,
    rng: RandomSource,
    has_bundles: bool,
    is_clustered: bool,
    /// Forwarded plain requests that joined the bundle of an earlier call.
    bundled_plain_requests: u64,
}

/// Observes the messages published on a bus.
pub trait Tap: Send + Sync + 'static {
    /// Called when a message is published, before any routing or faults.
    fn published(&self, message: &Message);

    /// Called when a message from this bus reaches the switch and has no subscriber.
    fn unheard(&self, _message: &Message) {}
}

/// A bus's connection to the switch.
struct Port {
    number: u64,
    connected: AtomicBool,
    /// Whether outbound and inbound messages get through. If not, they are dropped silently.
    outbound_open: AtomicBool,
    inbound_open: AtomicBool,
    delay_ms: AtomicU64,
    link: Arc<ShapedLink>,
    /// Messages dropped because a subscription was full.
    dropped: AtomicU64,
    /// Requests awaiting a response.
    pending: AtomicU64,
    tap: Option<Arc<dyn Tap>>,
}

impl Port {
    fn is_connected(&self) -> bool {
        self.connected.load(Ordering::SeqCst)
    }

    fn can_receive(&self) -> bool {
        self.is_connected() && self.inbound_open.load(Ordering::SeqCst)
    }

    fn delay(&self) -> Duration {
        Duration::from_millis(self.delay_ms.load(Ordering::Relaxed))
    }
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Port").field("number", &self.number).field("connected", &self.connected).finish_non_exhaustive()
    }
}

/// [`Bus`] of one node. Clones share one connection; [`MemSwitch::bus`] makes another.
#[derive(Debug, Clone)]
pub struct MemBus {
    switch: MemSwitch,
    port: Arc<Port>,
}

impl MemSwitch {
    /// Creates a switch whose random choices derive from `seed`.
    pub fn new(seed: u64) -> Self {
        Self::with_process(seed, Process::real())
    }

    /// Like `new`, with delayed messages delivered by a task of `process`.
    pub fn with_process(seed: u64, process: Process) -> Self {
        let state = SwitchState {
            subscriptions: SubscriptionTable::default(),
            requesters: HashMap::default(),
            last_inbox: 0,
            deliveries: DeliveryQueue::default(),
            faults: BusFaults::default(),
            fault_counts: BusFaultCounts::default(),
            rng: RandomSource::seeded(seed),
            has_bundles: false,
            is_clustered: false,
            bundled_plain_requests: 0,
        };

        let wake_delivery = tokio::sync::Notify::new();
        Self { shared: Arc::new(SwitchShared { state: Mutex::new(state), wake_delivery, process }) }
    }

    /// Connects a new bus.
    pub fn bus(&self) -> MemBus {
        self.connect(None)
    }

    /// Connects a new bus that is observed by `tap`.
    pub fn tapped_bus(&self, tap: Arc<dyn Tap>) -> MemBus {
        self.connect(Some(tap))
    }

    fn connect(&self, tap: Option<Arc<dyn Tap>>) -> MemBus {
        let port = Port {
            number: self.state().subscriptions.next_id(),
            connected: AtomicBool::new(true),
            outbound_open: AtomicBool::new(true),
            inbound_open: AtomicBool::new(true),
            delay_ms: AtomicU64::new(0),
            link: Arc::default(),
            dropped: AtomicU64::new(0),
            pending: AtomicU64::new(0),
            tap,
        };

        MemBus { switch: self.clone(), port: Arc::new(port) }
    }

    /// Sets the probability, from 0 to 1, that each delivery to a subscription or requester is lost.
    pub fn set_loss(&self, probability: f64) {
        self.state().faults.loss = probability.clamp(0.0, 1.0);
    }

    /// Delivers calls in bundles to the nodes that start from now on.
    pub fn enable_bundles(&self) {
        self.state().has_bundles = true;
    }

    /// Makes the buses report a cluster, in which nodes relay the responses to the plain requests that they forward.
    pub fn simulate_cluster(&self) {
        self.state().is_clustered = true;
    }

    /// The number of forwarded plain requests that have joined the bundle of an earlier call.
    pub fn bundled_plain_requests(&self) -> u64 {
        self.state().bundled_plain_requests
    }

    /// Sets the faults for future messages. Delays already assigned are unchanged.
    pub fn set_faults(&self, faults: BusFaults) {
        self.state().faults = faults;
    }

    /// How often each fault has occurred.
    pub fn fault_counts(&self) -> BusFaultCounts {
        self.state().fault_counts
    }

    fn state(&self) -> MutexGuard<'_, SwitchState> {
        self.shared.state.lock()
    }
}

impl MemBus {
    /// Disconnects or reconnects this bus. Messages sent to it meanwhile are lost; its subscriptions remain.
    pub fn set_connected(&self, connected: bool) {
        self.port.connected.store(connected, Ordering::SeqCst);
    }

    /// Sets whether outbound and inbound messages get through. The loss is invisible to both this bus and the switch,
    /// so the bus is still assigned its share of a queue group's messages.
    pub fn set_link_open(&self, outbound: bool, inbound: bool) {
        self.port.outbound_open.store(outbound, Ordering::SeqCst);
        self.port.inbound_open.store(inbound, Ordering::SeqCst);
    }

    /// Sets the maximum one-way delay of messages to and from this bus, in whole milliseconds.
    pub fn set_delay(&self, max_delay: Duration) {
        self.port.delay_ms.store(u64::try_from(max_delay.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The link between this bus and the switch.
    pub fn link(&self) -> &Arc<ShapedLink> {
        &self.port.link
    }

    /// Simulates a round trip, which registers all of this bus's earlier subscriptions at the switch.
    pub fn simulate_round_trip(&self) {
        self.switch.state().subscriptions.register_all(self.port.number);
    }

    /// Number of this bus's requests that are awaiting a response.
    pub fn pending(&self) -> usize {
        usize::try_from(self.port.pending.load(Ordering::SeqCst)).unwrap_or(usize::MAX)
    }

    fn check(&self, subject: &str, headers: &Headers, payload: &Bytes) -> Result<(), BusError> {
        if !self.is_connected() {
            return Err(BusError::Disconnected);
        }

        if !pattern::is_publishable(subject) {
            return Err(BusError::Client(format!("invalid subject '{subject}'")));
        }

        // Each header line adds four bytes: ": " and CRLF.
        let header_bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
        let size = payload.len() + header_bytes;
        let limit = MAX_PAYLOAD;

        if size > limit { Err(BusError::TooLarge { size, limit }) } else { Ok(()) }
    }

    /// Sends a request, and returns the wait for its response.
    fn send_request(
        &self,
        subject: String,
        headers: Headers,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<impl Future<Output = Result<Message, RequestError>> + use<>, BusError> {
        self.check(&subject, &headers, &payload)?;
        let (tx, rx) = oneshot::channel();
        let inbox = {
            let mut state = self.switch.state();
            state.last_inbox += 1;

            let inbox = state.last_inbox;
            state.requesters.insert(inbox, (tx, Arc::clone(&self.port)));
            inbox
        };

        let inbox_guard = InboxGuard::new(self.clone(), inbox);
        let reply = [INBOX_PREFIX, &inbox.to_string()].concat();
        self.send_to_switch(Message { subject: subject.clone(), reply: Some(reply), headers, payload });

        Ok(async move {
            let _inbox_guard = inbox_guard;

            match tokio::time::timeout(timeout, rx).await {
                Ok(Ok(Some(response))) => Ok(response),
                Ok(Ok(None)) => Err(RequestError::NoResponders(subject)),
                _ => Err(RequestError::Timeout(subject, timeout)),
            }
        })
    }

    fn send_to_switch(&self, mut message: Message) {
        bundles::restore_inboxes(&mut message);

        if let Some(tap) = &self.port.tap {
            tap.published(&message);
        }

        self.switch.send(&self.port, message);
    }
}

#[async_trait]
impl Bus for MemBus {
    async fn publish(&self, message: Message) -> Result<(), BusError> {
        self.check(&message.subject, &message.headers, &message.payload)?;

        // As with a real server, "no responders" is reported only to a requester on the same connection.
        self.send_to_switch(message);
        Ok(())
    }

    async fn request(
        &self,
        subject: &str,
        headers: Headers,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Message, RequestError> {
        self.send_request(subject.to_owned(), headers, payload, timeout)?.await
    }

    async fn forward(&self, subject: String, payload: Bytes, timeout: Duration) -> Result<OwnerResponse, BusError> {
        Ok(Box::pin(self.send_request(subject, Headers::new(), payload, timeout)?))
    }

    async fn subscribe(&self, subject: &str, queue: Option<&str>, capacity: usize) -> Result<Subscription, BusError> {
        if !pattern::is_pattern(subject) {
            return Err(BusError::Client(format!("invalid subject '{subject}'")));
        }

        let (sender, messages) = mpsc::channel(capacity.max(1));
        let id = self.switch.state().subscriptions.add(subject, queue, sender, &self.port);
        self.switch.register_subscription(id);

        Ok(Box::new(MemSubscription {
            messages,
            yields_bundles: false,
            after_bundle: None,
            last_routed_at: None,
            id,
            switch: self.switch.clone(),
        }))
    }

    fn queue_bundled_response(&self, inbox: &str, token: u64, payload: &[u8]) -> bool {
        if inbox != INBOX_PREFIX || !self.is_connected() || payload.len() > MAX_PAYLOAD {
            return false;
        }

        let subject = format!("{inbox}{token}");
        self.send_to_switch(Message { subject, payload: Bytes::copy_from_slice(payload), ..Message::default() });
        true
    }

    async fn flush(&self) -> Result<(), BusError> {
        if !self.is_connected() {
            return Err(BusError::Disconnected);
        }

        for pipe in [&self.port.link.outbound, &self.port.link.inbound] {
            let delay = pipe.delay_behind_queue();
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        }
        self.simulate_round_trip();
        Ok(())
    }

    fn is_connected(&self) -> bool {
        self.port.is_connected()
    }

    fn is_clustered(&self) -> bool {
        self.switch.state().is_clustered
    }

    fn max_payload(&self) -> usize {
        MAX_PAYLOAD
    }

    fn dropped(&self) -> u64 {
        self.port.dropped.load(Ordering::SeqCst)
    }
}

/// Removes a pending request's inbox on drop, however the request ends.
struct InboxGuard {
    bus: MemBus,
    inbox: u64,
}

impl InboxGuard {
    fn new(bus: MemBus, inbox: u64) -> Self {
        bus.port.pending.fetch_add(1, Ordering::SeqCst);
        Self { bus, inbox }
    }
}

impl Drop for InboxGuard {
    fn drop(&mut self) {
        self.bus.switch.state().requesters.remove(&self.inbox);
        self.bus.port.pending.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Unsubscribes when dropped.
struct MemSubscription {
    messages: mpsc::Receiver<Routed>,
    yields_bundles: bool,
    /// The message that ended the last bundle, which is yielded next.
    after_bundle: Option<Routed>,
    /// When the switch received the last message that was yielded.
    last_routed_at: Option<Instant>,
    id: u64,
    switch: MemSwitch,
}

impl Source for MemSubscription {
    /// Ignores `_extra_messages`: the switch still delivers the messages in flight, so it can unsubscribe at once.
    fn let_go(&mut self, _extra_messages: u64) {
        self.switch.state().subscriptions.remove(self.id);
    }

    fn keep_bundles(&mut self) {
        self.yields_bundles = self.switch.state().has_bundles;
    }

    fn max_age(&self) -> Duration {
        self.last_routed_at.map_or(Duration::ZERO, |at| delivery::now() - at)
    }
}

impl Stream for MemSubscription {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        let next = match self.after_bundle.take() {
            None => ready!(self.messages.poll_recv(cx)),
            next => next,
        };
        let Some(mut routed) = next else { return Poll::Ready(None) };

        if self.yields_bundles {
            let Self { messages, switch, after_bundle, .. } = &mut *self;
            let SwitchState { is_clustered, bundled_plain_requests, .. } = &mut *switch.state();
            *after_bundle =
                bundles::bundle_waiting(&mut routed.message, messages, *is_clustered, bundled_plain_requests);
        }

        self.last_routed_at = Some(routed.at);
        Poll::Ready(Some(routed.message))
    }
}

impl Drop for MemSubscription {
    fn drop(&mut self) {
        self.switch.state().subscriptions.remove(self.id);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
