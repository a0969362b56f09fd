//! Message delivery for the in-memory bus: from a bus to the *switch*, which stands in for the NATS server, and from
//! the switch to each recipient.
//!
//! A message is delivered immediately or queued until it is due. Order is preserved within each `DeliveryLane`. One
//! task delivers the queued messages and exits when the queue is empty. Start at `MemSwitch::send`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::Instant;

use super::routed::{Routed, inbox_of};
use super::subscriptions::Subscriber;
use super::{HashMap, MemSwitch, Pipe, Port, SwitchShared, SwitchState};
use crate::rpc::wire::Message;

/// Faults to inject, all off by default. Delay and loss also apply to responses.
///
/// ```no_run
/// use std::time::Duration;
///
/// use nats_ring::testing::{BusFaults, TestRing};
///
/// # fn example(ring: &TestRing) {
/// ring.set_bus_faults(BusFaults { delay: Duration::from_millis(20), loss: 0.01, ..BusFaults::default() });
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct BusFaults {
    /// Maximum random delay from a bus to the switch, in whole milliseconds. Order is preserved only among messages
    /// from one bus to one subject.
    pub delay: Duration,
    /// Maximum random delay from the switch to a recipient, in whole milliseconds. Order is preserved per subscription.
    pub delay_in: Duration,
    /// Maximum delay before a subscription is registered and starts receiving, in whole milliseconds. A later message
    /// from the same bus registers it on arrival, because a connection is ordered.
    pub subscribe: Duration,
    /// Probability that a delivery is lost.
    pub loss: f64,
    /// Probability that a delivery is duplicated.
    pub duplicate: f64,
}

/// How often each bus fault has occurred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BusFaultCounts {
    /// Messages delayed.
    pub delayed: u64,
    /// Messages that overtook an earlier one of the same bus.
    pub reordered: u64,
    /// Deliveries lost.
    pub lost: u64,
    /// Deliveries duplicated.
    pub duplicated: u64,
    /// Messages silently dropped on their way out of or into a bus.
    pub swallowed: u64,
    /// Subscriptions whose registration was delayed.
    pub subscribed_late: u64,
}

/// An item in flight, by its next destination.
#[derive(Debug)]
enum PendingDelivery {
    Switch { from: Arc<Port>, message: Message },
    Subscriber { to: Arc<Subscriber>, message: Routed },
    Requester { inbox: u64, response: Option<Message> },
    Subscription { id: u64 },
}

/// A channel within which order is preserved. Subscription registrations are not ordered.
#[derive(Debug, Clone, Copy)]
enum DeliveryLane<'a> {
    /// From the bus with this port number to one subject.
    Outbound(u64, &'a str),
    /// To the subscription with this ID.
    Inbound(u64),
    /// To the requester with this inbox number.
    Response(u64),
    Subscription,
}

impl PendingDelivery {
    fn lane(&self) -> DeliveryLane<'_> {
        match self {
            Self::Switch { from, message } => DeliveryLane::Outbound(from.number, &message.subject),
            Self::Subscriber { to, .. } => DeliveryLane::Inbound(to.id),
            Self::Requester { inbox, .. } => DeliveryLane::Response(*inbox),
            Self::Subscription { .. } => DeliveryLane::Subscription,
        }
    }
}

#[derive(Debug)]
struct LaneState {
    /// When the lane's last item is due.
    last_due: Instant,
    in_flight: u64,
}

/// The lanes that have items in flight.
#[derive(Debug, Default)]
struct DeliveryLanes {
    outbound: HashMap<u64, HashMap<String, LaneState>>,
    inbound: HashMap<u64, LaneState>,
    responses: HashMap<u64, LaneState>,
}

impl DeliveryLanes {
    fn is_free(&self, lane: DeliveryLane<'_>) -> bool {
        match lane {
            DeliveryLane::Outbound(port, subject) => {
                self.outbound.get(&port).is_none_or(|by_subject| !by_subject.contains_key(subject))
            }
            DeliveryLane::Inbound(id) => !self.inbound.contains_key(&id),
            DeliveryLane::Response(inbox) => !self.responses.contains_key(&inbox),
            DeliveryLane::Subscription => true,
        }
    }

    /// Adds an item to a lane. Returns its due time, postponed if necessary to preserve order.
    fn enqueue(&mut self, lane: DeliveryLane<'_>, due: Instant) -> Instant {
        let postpone = |state: &mut LaneState| {
            state.last_due = due.max(state.last_due);
            state.in_flight += 1;
            state.last_due
        };

        let empty = LaneState { last_due: due, in_flight: 0 };
        let postponed = match lane {
            DeliveryLane::Outbound(port, subject) => {
                let by_subject = self.outbound.entry(port).or_default();
                let postponed = by_subject.get_mut(subject).map(postpone);
                if postponed.is_none() {
                    by_subject.insert(subject.to_owned(), LaneState { last_due: due, in_flight: 1 });
                }

                postponed
            }
            DeliveryLane::Inbound(id) => Some(postpone(self.inbound.entry(id).or_insert(empty))),
            DeliveryLane::Response(inbox) => Some(postpone(self.responses.entry(inbox).or_insert(empty))),
            DeliveryLane::Subscription => None,
        };

        postponed.unwrap_or(due)
    }

    fn dequeue(&mut self, lane: DeliveryLane<'_>) {
        match lane {
            DeliveryLane::Outbound(port, subject) => {
                if let Some(by_subject) = self.outbound.get_mut(&port) {
                    decrement(by_subject, subject);
                }
            }
            DeliveryLane::Inbound(id) => decrement(&mut self.inbound, &id),
            DeliveryLane::Response(inbox) => decrement(&mut self.responses, &inbox),
            DeliveryLane::Subscription => {}
        }
    }
}

fn decrement<K, Q>(lanes: &mut HashMap<K, LaneState>, lane: &Q)
where
    K: std::borrow::Borrow<Q> + std::hash::Hash + Eq,
    Q: std::hash::Hash + Eq + ?Sized,
{
    let Some(LaneState { in_flight, .. }) = lanes.get_mut(lane) else { return };

    *in_flight -= 1;

    if *in_flight == 0 {
        lanes.remove(lane);
    }
}

#[derive(Debug, Default)]
pub(super) struct DeliveryQueue {
    /// Keyed by due time, then by sequence number. Boxed, because the map moves its values on insertion.
    due: BTreeMap<(Instant, u64), Box<PendingDelivery>>,
    lanes: DeliveryLanes,
    /// The latest due time per bus, across subjects. Used only to count reorderings.
    last_outbound_due: HashMap<u64, Instant>,
    last_sequence: u64,
    task_running: bool,
}

impl DeliveryQueue {
    /// Whether the lane has nothing in flight.
    fn is_free(&self, lane: DeliveryLane<'_>) -> bool {
        self.due.is_empty() || self.lanes.is_free(lane)
    }

    fn first_due(&self) -> Option<Instant> {
        self.due.first_key_value().map(|((due, _), _)| *due)
    }

    fn take_due(&mut self, now: Instant) -> Option<PendingDelivery> {
        let first = self.due.first_entry().filter(|first| first.key().0 <= now)?;
        let delivery = first.remove();
        self.lanes.dequeue(delivery.lane());

        Some(*delivery)
    }
}

impl MemSwitch {
    /// Registers a subscription at the switch, immediately or after a delay.
    pub(super) fn register_subscription(&self, id: u64) {
        let mut state = self.state();
        let previous_first_due = state.deliveries.first_due();
        let delay = state.random_delay(state.faults.subscribe);

        if delay.is_zero() {
            return state.subscriptions.register(id);
        }

        state.fault_counts.subscribed_late += 1;
        state.schedule(delay, PendingDelivery::Subscription { id });
        self.wake_delivery_task(state, previous_first_due);
    }

    /// Sends a message from a bus to the switch, immediately or after a delay.
    pub(super) fn send(&self, from: &Arc<Port>, message: Message) {
        let mut state = self.state();

        if !from.outbound_open.load(Ordering::SeqCst) {
            state.fault_counts.swallowed += 1;
            return;
        }

        let previous_first_due = state.deliveries.first_due();
        let Some(link_delay) = state.enter(&from.link.outbound, Some(&message)) else { return };

        let delay = link_delay + state.random_delay(state.faults.delay) + state.random_delay(from.delay());
        if delay.is_zero() && state.deliveries.is_free(DeliveryLane::Outbound(from.number, &message.subject)) {
            state.route(from, message);
        } else {
            let from = Arc::clone(from);
            state.schedule(delay, PendingDelivery::Switch { from, message });
        }

        self.wake_delivery_task(state, previous_first_due);
    }

    /// If the earliest due time has changed, starts the delivery task or wakes the running one.
    fn wake_delivery_task(&self, mut state: MutexGuard<'_, SwitchState>, previous_first_due: Option<Instant>) {
        if state.deliveries.first_due() == previous_first_due {
            return;
        }

        if std::mem::replace(&mut state.deliveries.task_running, true) {
            drop(state);
            return self.shared.wake_delivery.notify_one();
        }

        drop(state);
        self.shared.process.spawn(run_deliveries(Arc::clone(&self.shared)));
    }
}

async fn run_deliveries(shared: Arc<SwitchShared>) {
    loop {
        let next = {
            let mut state = shared.state.lock();
            let now = now();
            while let Some(delivery) = state.deliveries.take_due(now) {
                state.arrive(delivery);
            }

            match state.deliveries.first_due() {
                Some(due) => due,
                None => {
                    state.deliveries.task_running = false;
                    state.deliveries.last_outbound_due.clear();
                    return;
                }
            }
        };

        tokio::select! {
            biased;
            () = tokio::time::sleep_until(next) => {}
            () = shared.wake_delivery.notified() => {}
        }
    }
}

#[allow(clippy::disallowed_methods)] // Due times must use the same clock as the sleep that waits for them.
pub(super) fn now() -> Instant {
    Instant::now()
}

impl SwitchState {
    fn random_delay(&self, up_to: Duration) -> Duration {
        Duration::from_millis(self.rng.up_to(u64::try_from(up_to.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Puts a message, or "no responders", on a link. Returns its delay there, or `None` if it was dropped.
    fn enter(&mut self, pipe: &Pipe, message: Option<&Message>) -> Option<Duration> {
        let delay = pipe.send(message.map_or(0, |message| message.subject.len() + message.payload.len()));
        self.fault_counts.swallowed += u64::from(delay.is_none());
        delay
    }

    fn schedule(&mut self, delay: Duration, delivery: PendingDelivery) {
        let due = now() + delay;
        let lane = delivery.lane();
        self.fault_counts.delayed += u64::from(!delay.is_zero() && !matches!(lane, DeliveryLane::Subscription));

        if let DeliveryLane::Outbound(port, _) = lane {
            let last = self.deliveries.last_outbound_due.entry(port).or_insert(due);
            self.fault_counts.reordered += u64::from(due < *last);
            *last = due.max(*last);
        }

        let due = self.deliveries.lanes.enqueue(lane, due);
        self.deliveries.last_sequence += 1;
        self.deliveries.due.insert((due, self.deliveries.last_sequence), Box::new(delivery));
    }

    fn arrive(&mut self, delivery: PendingDelivery) {
        match delivery {
            // The queue of a slow link is in the sender's buffers, and is lost with its connection.
            PendingDelivery::Switch { from, .. } if !from.is_connected() && from.link.outbound.is_shaped() => {
                self.fault_counts.swallowed += 1;
            }
            PendingDelivery::Switch { from, message } => self.route(&from, message),
            PendingDelivery::Subscriber { to, message } => self.deliver(&to, message),
            PendingDelivery::Requester { inbox, response } => self.complete_request(inbox, response),
            PendingDelivery::Subscription { id } => self.subscriptions.register(id),
        }
    }

    /// Routes a message that has reached the switch.
    fn route(&mut self, from: &Arc<Port>, message: Message) {
        self.subscriptions.register_all(from.number);

        if let Some(inbox) = inbox_of(&message.subject).filter(|inbox| self.requesters.contains_key(inbox)) {
            return self.send_to_requester(inbox, Some(message));
        }

        let recipients = self.subscriptions.choose(&message.subject, &self.rng);
        if recipients.is_empty() {
            if let Some(tap) = &from.tap {
                tap.unheard(&message);
            }

            let belongs_to_sender =
                |inbox: &u64| self.requesters.get(inbox).is_some_and(|(_, port)| port.number == from.number);
            if let Some(inbox) = message.reply.as_deref().and_then(inbox_of).filter(belongs_to_sender) {
                self.send_to_requester(inbox, None);
            }

            return;
        }

        let mut message = Some(message);
        let last = recipients.len() - 1;
        for (index, recipient) in recipients.into_iter().enumerate() {
            if self.roll_loss() {
                continue;
            }

            let delivery_count = if self.roll_duplicate() { 2 } else { 1 };
            for delivery_number in 1..=delivery_count {
                // The last delivery takes the message instead of cloning it.
                let message =
                    if index == last && delivery_number == delivery_count { message.take() } else { message.clone() };
                let Some(message) = message else { continue };
                let Some(link_delay) = self.enter(&recipient.port.link.inbound, Some(&message)) else { continue };

                let delay =
                    link_delay + self.random_delay(recipient.port.delay()) + self.random_delay(self.faults.delay_in);
                let message = Routed { message, at: now() };

                if delay.is_zero() && self.deliveries.is_free(DeliveryLane::Inbound(recipient.id)) {
                    self.deliver(&recipient, message);
                } else {
                    self.schedule(delay, PendingDelivery::Subscriber { to: Arc::clone(&recipient), message });
                }
            }
        }
    }

    fn roll_loss(&mut self) -> bool {
        let lost = self.rng.hits(self.faults.loss);
        self.fault_counts.lost += u64::from(lost);
        lost
    }

    fn roll_duplicate(&mut self) -> bool {
        let duplicated = self.rng.hits(self.faults.duplicate);
        self.fault_counts.duplicated += u64::from(duplicated);
        duplicated
    }

    fn deliver(&mut self, to: &Subscriber, message: Routed) {
        if !to.port.can_receive() {
            self.fault_counts.swallowed += 1;
        } else if let Err(TrySendError::Full(_)) = to.sender.try_send(message) {
            to.port.dropped.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Sends a response to a pending request. `None` means "no responders".
    fn send_to_requester(&mut self, inbox: u64, response: Option<Message>) {
        if self.roll_loss() {
            return;
        }

        let Some(port) = self.requesters.get(&inbox).map(|(_, port)| Arc::clone(port)) else { return };
        let Some(link_delay) = self.enter(&port.link.inbound, response.as_ref()) else { return };

        let delay = link_delay + self.random_delay(port.delay()) + self.random_delay(self.faults.delay_in);
        if delay.is_zero() {
            self.complete_request(inbox, response);
        } else {
            // No ordering is needed: each inbox belongs to one requester, which may be gone by then.
            self.schedule(delay, PendingDelivery::Requester { inbox, response });
        }
    }

    fn complete_request(&mut self, inbox: u64, response: Option<Message>) {
        if self.requesters.get(&inbox).is_some_and(|(_, port)| !port.can_receive()) {
            self.fault_counts.swallowed += 1;
        } else if let Some((waiter, _)) = self.requesters.remove(&inbox) {
            // The requester may have just timed out.
            let _ = waiter.send(response);
        }
    }
}
