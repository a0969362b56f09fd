//! A store watch over a simulated connection. Items are delayed but stay in order, and stall while incoming traffic is
//! blocked.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;

use super::environment::SimEnvironment;
use super::store_connection::StoreConnection;
use crate::coord::{WatchItem, WatchStream};

/// Maximum number of changes in flight. Further changes wait in the store, where a later change of a key replaces an
/// earlier one, as in the real bucket, which keeps one value per key.
const IN_FLIGHT_MAX: usize = 4096;

struct DelayedWatch {
    env: Arc<SimEnvironment>,
    connection: Arc<StoreConnection>,
    changes: WatchStream,
    /// Items in flight to the reader, each with the time at which it is due, as simulated time since the ring was
    /// built.
    in_flight: VecDeque<(Duration, WatchItem)>,
    /// When the newest item is due. Later items are never due earlier, which preserves their order.
    last_due: Duration,
    /// The connection's disconnect count when it was last checked.
    disconnects: u64,
    /// Whether `changes` has ended. The items in flight are still delivered.
    ended: bool,
}

/// Delivers `changes` with the delays and faults of `connection`.
pub(super) fn start(env: Arc<SimEnvironment>, connection: Arc<StoreConnection>, changes: WatchStream) -> WatchStream {
    let disconnects = connection.disconnects();
    let in_flight = VecDeque::new();
    let watch =
        DelayedWatch { env, connection, changes, in_flight, last_due: Duration::ZERO, disconnects, ended: false };

    Box::pin(futures::stream::unfold(watch, |mut watch| async move { watch.next().await.map(|item| (item, watch)) }))
}

impl DelayedWatch {
    async fn next(&mut self) -> Option<WatchItem> {
        let connection = Arc::clone(&self.connection);
        loop {
            let changed = connection.changed.notified();
            self.clear_if_disconnected();

            let can_deliver = connection.link().carries_in() && !self.env.is_silent();
            let now = self.env.clock.elapsed();
            if can_deliver && self.in_flight.front().is_some_and(|(due, _)| *due <= now) {
                return self.in_flight.pop_front().map(|(_, item)| item);
            }

            if self.ended && self.in_flight.is_empty() {
                return None;
            }

            let due = self.in_flight.front().map(|(due, _)| due.saturating_sub(now));
            let can_receive = !self.ended && self.in_flight.len() < IN_FLIGHT_MAX && can_deliver;
            tokio::select! {
                biased;
                item = self.changes.next(), if can_receive => self.enqueue(item),
                () = tokio::time::sleep(due.unwrap_or_default()), if can_deliver && due.is_some() => {}
                () = changed => {}
            }
        }
    }

    /// Drops the items that were in flight when the connection closed. The store restarts the watch with a snapshot.
    fn clear_if_disconnected(&mut self) {
        let disconnects = self.connection.disconnects();
        if std::mem::replace(&mut self.disconnects, disconnects) != disconnects {
            self.in_flight.clear();
        }
    }

    fn enqueue(&mut self, item: Option<WatchItem>) {
        // Clear before queueing: if the process was paused across a disconnect, this item is the new snapshot and must
        // be kept.
        self.clear_if_disconnected();
        let Some(item) = item else {
            self.ended = true;
            return;
        };

        let due = self.env.clock.elapsed() + self.env.watch_lag() + self.connection.inbound_delay();
        self.last_due = self.last_due.max(due);
        self.in_flight.push_back((self.last_due, item));
    }
}
