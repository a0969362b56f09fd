//! Tells the other nodes of this node's waiting sends, and reads their reports. Start at `exchange`.
//!
//! A ring without a backlog sends nothing. A report can be lost: the next one replaces it, and the last one expires.

use std::time::Duration;

use futures::StreamExt;
use tokio::time::{sleep, timeout};

use crate::rpc::{Bus, Message};
use crate::state::data::backlogs::RoomReport;
use crate::state::protocol::inspection::{decode, encode};
use crate::state::turns::executor::TurnExecutor;
use crate::types::{NodeName, run_catching_panic};

const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Every report reaches every node, so the pause between two grows by this much for each node that is reporting.
const PAUSE_PER_NODE: Duration = Duration::from_millis(10);
const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(1);
const UNREAD_REPORTS_MAX: usize = 1024;

/// A report of `None` withdraws the node's previous one.
type Broadcast = (NodeName, Option<RoomReport>);

/// Never returns.
pub(in crate::state) async fn exchange(executor: &TurnExecutor, bus: &dyn Bus, subject: &str, node: &NodeName) {
    tokio::join!(
        async { while run_catching_panic("room reports", publish(executor, bus, subject, node)).await {} },
        async { while run_catching_panic("room reports", read(executor, bus, subject, node)).await {} },
    );
}

async fn publish(executor: &TurnExecutor, bus: &dyn Bus, subject: &str, node: &NodeName) {
    let account = &executor.store.account;
    let mut has_reported = false;

    loop {
        let _ = timeout(REPEAT_INTERVAL, account.is_report_due.notified()).await;

        // The replicas of a node that is out of the ring do not shrink, and must not hold up the others.
        let is_member = executor.ring().is_some_and(|ring| ring.may_serve());
        let own_report = account.backlogs().take_report();
        let report = if is_member { own_report } else { None };

        let had_reported = std::mem::replace(&mut has_reported, report.is_some());
        if (has_reported || had_reported)
            && let Ok(payload) = encode(&(node, report))
        {
            let message = Message { subject: subject.to_owned(), payload, ..Message::default() };
            let _ = timeout(REPEAT_INTERVAL, bus.publish(message)).await;
        }

        let reporting_nodes = account.backlogs().reporting_nodes() as u32 + 1;
        sleep((PAUSE_PER_NODE * reporting_nodes).min(REPEAT_INTERVAL)).await;
    }
}

async fn read(executor: &TurnExecutor, bus: &dyn Bus, subject: &str, own_node: &NodeName) {
    let store = &executor.store;

    loop {
        if let Ok(mut messages) = bus.subscribe(subject, None, UNREAD_REPORTS_MAX).await {
            while let Some(message) = messages.next().await {
                if let Ok((node, report)) = decode::<Broadcast>(&message.payload)
                    && node != *own_node
                {
                    store.account.backlogs().adopt(node, report, store.clock.now());
                }
            }
        }

        sleep(RESUBSCRIBE_DELAY).await;
    }
}
