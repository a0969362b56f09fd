//! Exports and imports a stateful ring while faults occur.

use std::time::Duration;

use nats_ring::internals::state::SimulatedBackup;
use nats_ring::testing::BusFaults;

use super::faults::inject_survivable;
use super::{LEASE, Verdict, WorkerRing, Workload, retry};

pub(crate) const EXPORT_FINISHES: &str = "a busy ring without faults is exported at the first attempt";

/// Returns the exports that have succeeded.
pub(crate) async fn export_through_faults(ring: &WorkerRing<impl Workload>) -> Result<Vec<SimulatedBackup>, String> {
    let export = async |hold| {
        ring.through_any_node(async |node| SimulatedBackup::export(node, ring.rng.number(), hold).await).await
    };

    ring.ring.set_bus_faults(BusFaults { delay: Duration::from_millis(20), ..BusFaults::default() });
    ring.wait_up_to(LEASE / 2).await;

    let first = export(LEASE).await.unwrap();
    let mut backups = vec![first.map_err(|error| format!("{EXPORT_FINISHES}: {error}"))?];

    inject_survivable(ring).await?;

    let export_repeatedly = async {
        loop {
            // The short hold ends too early.
            let hold = ring.choose(&[LEASE, Duration::from_millis(10)]).unwrap();

            backups.extend(export(hold).await.and_then(Result::ok));
            ring.wait_up_to(LEASE).await;
        }
    };

    tokio::select! {
        biased;
        verdict = inject_survivable(ring) => verdict?,
        () = export_repeatedly => {}
    }

    Ok(backups)
}

pub(crate) async fn import_through_fault(ring: &WorkerRing<impl Workload>, backup: &SimulatedBackup) -> Verdict {
    let import = async || {
        ring.wait_up_to(LEASE).await;
        retry(ring, "an import finishes", async |node| backup.import(node).await).await
    };

    let (recovered, imported) = futures::join!(inject_survivable(ring), import());
    recovered.and(imported)?;

    // An operator may not know that the import has finished.
    import().await
}
