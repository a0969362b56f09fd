//! `status` and the web UI say how full the ring is.

use serde_json::{Value, json};

use super::super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::store;
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, get};

#[tokio::test]
async fn status_and_the_overview_show_the_size_the_capacity_and_the_fullest_partition() {
    /// The overhead of a key, its name, and the quotes of its state.
    const EXTRA_BYTES: usize = 160 + 1 + 2;

    let ring = StatefulRing::start(2, &format!("{PATIENT} --state-quota 1MiB"), SCRIPTED).await;
    let partition_of = async |key| get(ring.node("w1"), &format!("/owner?key={key}")).await.json()["partition"].clone();

    let fullest = partition_of("a").await;
    assert_ne!(partition_of("b").await, fullest);

    for (key, kibibytes) in [("a", 512), ("b", 256)] {
        assert_eq!(store(&ring, key, kibibytes * 1024 - EXTRA_BYTES).await.status, 200);
    }

    let expected = json!({
        "used_bytes": 768 << 10, "capacity_bytes": 8 << 20, "quota_bytes": 1 << 20, "quota_set_by": null,
        "fullest_partition": fullest, "fullest_partition_bytes": 512 << 10, "partial": false,
    });

    for node in ring.cluster.all_nodes() {
        eventually(LIMIT, "the overview has the capacity", || async {
            let capacity = get(node, "/v1/overview").await.json()["capacity"].clone();
            (capacity == expected).then_some(()).ok_or(capacity)
        })
        .await;
    }

    let status: Value = serde_json::from_str(&ring.billing.run("status --json", 0).await).unwrap();
    assert_eq!(status["capacity"], expected);

    let line = format!("768.0 KiB of 8.0 MiB used (9%); the fullest partition, {fullest}, uses 50% of its 1.0 MiB");
    let status = ring.billing.run("status", 0).await;
    assert!(status.contains(&line), "{status}");
}
