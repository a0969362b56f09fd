//! A node's simulated connection to the in-memory store, with delays, losses and observation.
//!
//! A write in flight is independent of its sender, and may arrive after the sender has crashed. Delays come from the
//! ring's seed, so different seeds order concurrent writes differently.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::clock::SimulatedClock;
use super::delayed_watch;
use super::environment::{SimEnvironment, WriteConditions};
use super::link::Link;
use super::observer::{NodeProcess, Observed, ObservedWrite};
use crate::coord::mem::MemStore;
use crate::coord::{CasError, Entry, Position, Revision, Store, StoreError, StoreIdentity, WatchScope, WatchStream};
use crate::rpc::mem::{MemBus, Pipe, ShapedLink};
use crate::types::Clock;

/// Timeout for a read or the start of a watch, the same as in the real adapter.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a connection, shared by both ends and the fault injector.
#[derive(Debug)]
pub(super) struct StoreConnection {
    pub(super) node_process: NodeProcess,
    /// Whether this is the node's heartbeat connection, as opposed to its data connection.
    pub(super) heartbeat: bool,
    pub(super) clock: SimulatedClock,
    /// Shared with the node's bus and its other connection.
    shaped_link: Arc<ShapedLink>,
    state: Mutex<StoreConnectionState>,
    /// Wakes in-flight operations so that they recheck the state.
    pub(super) changed: Notify,
}

#[derive(Debug, Clone)]
struct StoreConnectionState {
    link: Link,
    /// Number of times the connection was closed. Each close drops everything in flight.
    disconnects: u64,
    delay: DelayRange,
}

/// The minimum and maximum one-way delay.
#[derive(Debug, Clone, Copy)]
pub(super) struct DelayRange {
    pub(super) min: Duration,
    pub(super) max: Duration,
}

impl StoreConnection {
    pub(super) fn new(
        node_process: NodeProcess,
        heartbeat: bool,
        clock: SimulatedClock,
        delay: DelayRange,
        shaped_link: Arc<ShapedLink>,
    ) -> Self {
        let state = Mutex::new(StoreConnectionState { link: Link::Up, disconnects: 0, delay });
        Self { node_process, heartbeat, clock, shaped_link, state, changed: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, StoreConnectionState> {
        self.state.lock()
    }

    pub(super) fn link(&self) -> Link {
        self.state().link
    }

    pub(super) fn disconnects(&self) -> u64 {
        self.state().disconnects
    }

    pub(super) fn delay(&self) -> DelayRange {
        self.state().delay
    }

    fn delay_on(&self, pipe: &Pipe) -> Duration {
        if self.heartbeat { pipe.delay_beside_queue() } else { pipe.delay_behind_queue() }
    }

    /// The time that the node's link adds to a request that is sent now.
    fn outbound_delay(&self) -> Duration {
        self.delay_on(&self.shaped_link.outbound)
    }

    /// The time that the node's link adds to a response or change that the store sends now.
    pub(super) fn inbound_delay(&self) -> Duration {
        self.delay_on(&self.shaped_link.inbound)
    }

    fn round_trip_delay(&self) -> Duration {
        self.outbound_delay() + self.inbound_delay()
    }

    pub(super) fn set_delay(&self, min: Duration, max: Duration) {
        self.state().delay = DelayRange { min, max: max.max(min) };
    }

    pub(super) fn set_link(&self, link: Link) {
        let mut state = self.state();
        if link == Link::Down && state.link != Link::Down {
            state.disconnects += 1;
        }

        state.link = link;
        drop(state);
        self.changed.notify_waiters();
    }

    /// Waits until the link satisfies `carries`. Returns false if the connection has closed since `disconnects` was
    /// read.
    async fn wait_for_link(&self, disconnects: u64, carries: impl Fn(Link) -> bool) -> bool {
        loop {
            let changed = self.changed.notified();
            let state = self.state().clone();
            if state.disconnects != disconnects {
                return false;
            }

            if carries(state.link) {
                return true;
            }

            changed.await;
        }
    }
}

/// A node's [`Store`], accessed over a [`StoreConnection`].
#[derive(Clone)]
pub(super) struct SimulatedStore {
    pub(super) env: Arc<SimEnvironment>,
    pub(super) connection: Arc<StoreConnection>,
    /// The store handle for this connection. Its watches are interrupted when the connection closes.
    pub(super) store: MemStore,
    /// The bus that shares this connection, if any.
    pub(super) bus: Option<MemBus>,
}

type CasOutcome = Result<Revision, CasError>;

impl SimulatedStore {
    /// Simulates a write's round trip. Returns `None` if the sender never gets a response.
    async fn round_trip(
        self,
        write: Arc<ObservedWrite>,
        conditions: WriteConditions,
        response_delay: Duration,
    ) -> Option<CasOutcome> {
        let disconnects = self.connection.disconnects();

        // A write sent while outgoing traffic is blocked arrives once the block ends, unless the connection was closed.
        if !self.connection.wait_for_link(disconnects, Link::carries_out).await {
            return None;
        }

        sleep_unless_zero(conditions.outbound_delay + self.connection.outbound_delay()).await;

        // The write shares its connection with the bus, so the bus's earlier subscriptions have reached the server too.
        if let Some(bus) = &self.bus {
            bus.simulate_round_trip();
        }

        let outcome = self.env.process_write(&write, &conditions).await?;
        sleep_unless_zero(response_delay + self.connection.inbound_delay()).await;

        let arrives = self.connection.wait_for_link(disconnects, Link::carries_in).await;
        (arrives && !self.env.is_silent()).then_some(outcome)
    }

    /// Sends a write and returns its response, if one arrives. A delayed write runs in its own task, so that it reaches
    /// the store even if the sender crashes.
    async fn send_write(&self, write: &Arc<ObservedWrite>) -> Option<CasOutcome> {
        let (conditions, response_delay) = self.env.pick_conditions(&self.connection);
        let trip = self.clone().round_trip(Arc::clone(write), conditions, response_delay);
        let delay = conditions.outbound_delay + response_delay + self.connection.round_trip_delay();

        if delay.is_zero() && self.connection.link() == Link::Up {
            return trip.await;
        }

        let (sender, receiver) = oneshot::channel();
        self.env.process.spawn(async move {
            if let Some(outcome) = trip.await {
                // The sender may have timed out or crashed.
                let _ = sender.send(outcome);
            }
        });

        receiver.await.ok()
    }

    /// Waits until a read can proceed, which takes one round trip if the link is up. A read issued while JetStream is
    /// unresponsive always times out.
    async fn wait_until_readable(&self) -> Result<(), StoreError> {
        let disconnects = self.connection.disconnects();

        if self.connection.link() == Link::Down {
            return Err(StoreError("not connected".to_owned()));
        }

        let readable = async {
            if self.env.is_silent() {
                std::future::pending::<()>().await;
            }

            sleep_unless_zero(self.connection.round_trip_delay()).await;
            self.connection.wait_for_link(disconnects, |link| link == Link::Up).await
        };

        match tokio::time::timeout(READ_TIMEOUT, readable).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(StoreError("the connection was lost".to_owned())),
            Err(_) => Err(StoreError(format!("no response within {READ_TIMEOUT:?}"))),
        }
    }
}

async fn sleep_unless_zero(delay: Duration) {
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
}

#[async_trait]
impl Store for SimulatedStore {
    async fn cas(&self, key: &str, expected: Revision, value: Bytes, timeout: Duration) -> CasOutcome {
        if self.connection.link() == Link::Down {
            return Err(CasError::NotSent("not connected".to_owned()));
        }

        let write = Arc::new(self.env.new_write(&self.connection, key, expected, value));
        self.env.observe(&Observed::Sent(&write));

        let response = async {
            match self.send_write(&write).await {
                Some(outcome) => outcome,
                None => std::future::pending().await,
            }
        };

        let outcome = tokio::time::timeout(timeout, response).await;
        let outcome =
            outcome.unwrap_or_else(|_| Err(CasError::Unknown(format!("no acknowledgement within {timeout:?}"))));
        let local = self.connection.clock.now();

        self.env.observe(&Observed::Answered { write: &write, outcome: &outcome, local });
        outcome
    }

    async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        self.wait_until_readable().await?;
        self.store.get(key).await
    }

    async fn watch_from(&self, scope: WatchScope, position: Position) -> Result<WatchStream, StoreError> {
        self.wait_until_readable().await?;
        let changes = self.store.watch_from(scope, position).await?;
        Ok(delayed_watch::start(Arc::clone(&self.env), Arc::clone(&self.connection), changes))
    }

    async fn remove(&self, key: &str, revision: Revision) -> Result<(), StoreError> {
        self.wait_until_readable().await?;
        self.env.remove(key, revision).await
    }

    async fn identity(&self) -> Result<StoreIdentity, StoreError> {
        self.wait_until_readable().await?;
        self.store.identity().await
    }
}
