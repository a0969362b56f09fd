//! A planned reboot in a ring without faults.

use std::time::Duration;

use super::DiskRing;
use crate::workers::{Verdict, ensure};

/// The node must keep its replicas. With more nodes than replicas, its drain can move some, which needs full syncs too.
pub(super) async fn reboot_any_node(ring: &DiskRing) -> Verdict {
    let name = ring.choose(&ring.names()).unwrap();
    let others = Vec::from_iter(ring.names().into_iter().filter(|other| *other != name));
    let sent_bytes = || others.iter().map(|other| ring.ring.node(other).status().copied_bytes).sum::<u64>();
    let sent_before = sent_bytes();

    ring.workload.note(format!("{name} drains, and its machine reboots"));
    ring.drain(&name).await?;
    ring.wait_up_to(Duration::from_secs(10)).await;

    ring.workload.records().boots.entry(name.clone()).or_default().at = ring.ring.elapsed();
    ring.start(&name).await;
    ring.become_whole().await?;

    let sent_bytes = sent_bytes() - sent_before;
    let has_spare_node = ring.names().len() > ring.workload.settings.replicas.get();

    ensure(sent_bytes == 0 || has_spare_node, "a reboot needs no full sync", || format!("{sent_bytes} bytes were sent"))
}
