//! The bucket is lost while all nodes are stopped, and a node without files starts first.

use std::fs;
use std::path::Path;

use nats_ring::internals::types::guard::{Guard, without};
use nats_ring::testing::TestRing;
use nats_ring::types::OnLoss;

use super::fixture::{Fixture, SECOND, THREE};

const KEY: &str = "key";
const FOUNDER: &str = "founder";
/// More than the 11 leases for which a ring counts as just started.
const HEAD_START_SECONDS: u32 = 300;

/// The stopped ring has counted to 2.
async fn after_metadata_loss() -> Fixture {
    let fixture = Fixture::with_data_dir_and(TestRing::builder().partitions(1).on_loss(OnLoss::Wait));
    fixture.start(&THREE).await;
    fixture.add(KEY).await;
    fixture.add(KEY).await;

    // The nodes save the ring's metadata a moment after it changes.
    fixture.ring.advance(SECOND * 5).await;
    fixture.crash_all().await;
    fixture.ring.store().reset();

    fixture
}

/// Starts a ring on another machine, which has none of the files.
async fn found_new_ring(fixture: &Fixture, name: &str) {
    let move_files = |from: &Path, to: &Path| {
        for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
            fs::rename(file.path(), to.join(file.file_name())).unwrap();
        }
    };

    let elsewhere = tempfile::tempdir_in(fixture.data_dir().parent().unwrap()).unwrap();
    move_files(fixture.data_dir(), elsewhere.path());
    fixture.start(&[name]).await;
    move_files(elsewhere.path(), fixture.data_dir());
}

async fn start_error(fixture: &Fixture, name: &str) -> Option<String> {
    fixture.service().start_in(&fixture.ring, name).await.err().map(|error| error.to_string())
}

async fn count_after_unused_ring() -> i64 {
    let fixture = after_metadata_loss().await;
    found_new_ring(&fixture, FOUNDER).await;
    fixture.ring.advance(SECOND * HEAD_START_SECONDS).await;

    for name in THREE {
        assert_eq!(start_error(&fixture, name).await, None);
    }

    fixture.ring.advance(SECOND * HEAD_START_SECONDS).await;
    fixture.add(KEY).await
}

async fn start_error_beside_used_ring() -> Option<String> {
    let fixture = after_metadata_loss().await;
    found_new_ring(&fixture, FOUNDER).await;
    fixture.add(KEY).await;

    start_error(&fixture, THREE[0]).await
}

#[tokio::test(start_paused = true)]
async fn only_its_guard_keeps_a_renamed_node_from_founding_an_empty_ring() {
    let error = start_error(&after_metadata_loss().await, FOUNDER).await.unwrap();
    assert!(error.contains("the data directory has its files under the name"), "{error}");

    let _off = without(&[Guard::NoRingBesideFiles]);
    assert_eq!(start_error(&after_metadata_loss().await, FOUNDER).await, None);
}

#[tokio::test(start_paused = true)]
async fn only_its_guard_lets_the_saved_state_replace_an_unused_ring() {
    assert_eq!(count_after_unused_ring().await, 3);

    let _off = without(&[Guard::UnusedRingGivesWay]);
    assert_eq!(count_after_unused_ring().await, 1);
}

#[tokio::test(start_paused = true)]
async fn only_its_guard_keeps_the_saved_state_from_replacing_a_used_ring() {
    let error = start_error_beside_used_ring().await.unwrap();
    assert!(error.contains("the ring serves nothing until you choose"), "{error}");

    let _off = without(&[Guard::UsedRingStops]);
    assert_eq!(start_error_beside_used_ring().await, None);
}
