//! Acts on a server's notices: makes lost subscriptions again, and leaves a server that is about to shut down.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::{Connection, ConnectionInner};
use crate::connect::link::{ConnectionEvents, Resubscribe};

/// Interval between checks while subscriptions are lost.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the connection is dropped.
pub(super) async fn recover(connection: &Weak<ConnectionInner>, events: &Arc<ConnectionEvents>) {
    loop {
        let has_lost_subscriptions = !events.lost_subscriptions().is_empty();
        tokio::select! {
            () = events.next_notice() => {}
            () = tokio::time::sleep(CHECK_INTERVAL), if has_lost_subscriptions => {}
        }

        let Some(connection) = connection.upgrade().map(|inner| Connection { inner }) else { return };

        if !connection.is_connected() {
            continue;
        }

        if events.take_lame_duck_notice() {
            connection.leave_server(Some("this server is about to shut down")).await;
        }

        let due = events.lost_subscriptions().take_due(Instant::now());
        if due.contains(&Resubscribe::All) {
            connection.reconnect_quietly().await;
        } else {
            events.request_resubscribe(due);
        }
    }
}
