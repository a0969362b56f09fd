//! Responds to link probes and peer probes, and probes other nodes on a peer's behalf.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::state::Ingress;
use crate::rpc::{LINK_PROBE, Message, ProbeReport, peer_probe};

const WITNESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Bounds the probes that this process has in flight for others. An excess request is dropped, and its sender retries.
static WITNESS_PERMITS: Semaphore = Semaphore::const_new(1024);

pub(super) fn is_peer_probe(message: &Message) -> bool {
    !message.headers.is_empty() && message.payload == LINK_PROBE
}

fn link_report(ingress: &Ingress) -> ProbeReport {
    ProbeReport { now: ingress.clock.now(), losses: ingress.bus.connects() + ingress.bus.dropped() }
}

pub(super) async fn handle_link_probe(ingress: &Ingress, reply: Option<String>) {
    let Some(subject) = reply else { return };
    ingress.send(Message { subject, payload: link_report(ingress).encode(), ..Message::default() }).await;
}

pub(super) async fn handle_peer_probe(ingress: &Ingress, message: Message) {
    let Some(network) = &ingress.network else { return handle_link_probe(ingress, message.reply).await };
    let Some(subject) = message.reply else { return };

    if let Some(target) = peer_probe::target_subject(ingress.table.ring(), &message.headers) {
        return spawn_witness(ingress, target, subject);
    }

    let payload = network.borrow().report.encode(link_report(ingress));
    ingress.send(Message { subject, payload, ..Message::default() }).await;
}

fn spawn_witness(ingress: &Ingress, target: String, reply: String) {
    let Ok(permit) = WITNESS_PERMITS.try_acquire() else { return };
    let bus = Arc::clone(&ingress.bus);

    ingress.tasks.spawn(async move {
        let headers = peer_probe::padding(bus.max_payload());

        if let Ok(response) = bus.request(&target, headers, Bytes::from_static(LINK_PROBE), WITNESS_TIMEOUT).await {
            let _ = bus.reply(Message { subject: reply, payload: response.payload, ..Message::default() }).await;
        }

        drop(permit);
    });
}
