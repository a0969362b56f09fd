//! Uses every path, method, field and variant that release 0.5 added and documented. This file compiles only while all
//! of them exist with the same types.

use std::sync::Arc;

use nats_ring::cache::{CacheClient, EntryWatch};
use nats_ring::consumer::MessageKey;
use nats_ring::health::{AlertKind, ConsumerReport, NodeLoad};
use nats_ring::rpc::{Bus, BusError};
use nats_ring::state::{StateClient, Turn};
use nats_ring::types::Capability;
use nats_ring::{CacheNode, CallError, RingName};

async fn cache(client: &CacheClient, node: &CacheNode, bus: Arc<dyn Bus>, ring: &RingName) {
    let _: Result<(), CallError> = client.clear_whole_cache().await;
    let _: Result<EntryWatch, BusError> = node.watch_with_expiry().await;
    let _: Result<EntryWatch, BusError> = EntryWatch::open_with_expiry(bus, ring).await;
}

async fn state(client: &StateClient, turn: &Turn<i64>) {
    let _: u32 = turn.attempt();
    let _: Result<bool, CallError> = client.skip_message("a").await;
}

fn reports(report: ConsumerReport, load: NodeLoad) {
    let _: Vec<String> = report.warnings;
    let _: Option<f64> = load.cache;
}

fn variants() {
    let _ = MessageKey::FirstOf(vec![MessageKey::Subject]);
    let _ = [AlertKind::NetworkFault, AlertKind::RequestIdsDropped, AlertKind::ServerAvoided, AlertKind::SettingsDiffer];
    let _ = [Capability::CompleteFirst, Capability::InboxRelay, Capability::Refills];
}
