//! Today's program opens the data that each release has stored, and finds all of it.
//!
//! The archives in `tests/released/COMMIT/stored` were written by the releases' own programs. The recorder,
//! `scripts/stored_data`, describes the ring in each of them.

mod cache;
mod database;
mod fixture;
mod stateful;
mod streams;
mod worker;

use std::collections::BTreeSet;

use crate::common::cli::root;

/// Declares each check as a test of the release `$commit`.
macro_rules! tests {
    ($commit:literal, $($module:ident::$check:ident),+) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $check() {
                super::$module::$check($commit).await;
            }
        )+
    };
}

/// Declares the tests of all data that the named release, and every later one, can store.
macro_rules! tests_since {
    (v0_1, $commit:literal) => {
        tests!(
            $commit,
            cache::the_bucket_has_its_settings_and_former_members,
            cache::a_drained_node_returns_with_all_entries,
            cache::a_node_takes_over_from_crashed_members_with_all_logged_entries
        );
    };
    (v0_2, $commit:literal) => {
        tests_since!(v0_1, $commit);
        tests!(
            $commit,
            cache::the_journal_has_all_events,
            cache::a_data_directory_restores_the_ring_without_its_bucket,
            cache::restore_loads_the_snapshots_and_the_log_into_another_ring,
            database::pending_writes_reach_the_table_and_rejected_ones_stay_listed
        );
    };
    (v0_3, $commit:literal) => {
        tests_since!(v0_2, $commit);
        tests!($commit, streams::a_prepared_stream_resumes_with_exactly_its_unfinished_messages);
    };
    (v0_4, $commit:literal) => {
        tests_since!(v0_3, $commit);
        tests!(
            $commit,
            cache::an_export_has_all_entries,
            streams::a_relay_resumes_with_exactly_its_unfinished_messages,
            stateful::a_crashed_stateful_node_returns_with_its_state_replies_and_pending_work,
            stateful::a_stateful_export_has_all_state_and_pending_work
        );
    };
    (v0_8, $commit:literal) => {
        tests_since!(v0_4, $commit);
        tests!($commit, stateful::an_eligible_node_recovers_the_state_from_its_fallback);
    };
}

macro_rules! releases {
    ($($module:ident: $commit:literal, $since:ident;)+) => {
        const COMMITS: &[&str] = &[$($commit),+];

        $(
            mod $module {
                tests_since!($since, $commit);
            }
        )+
    };
}

releases! {
    of_0_1: "7d474df", v0_1;
    of_0_2: "bffc309", v0_2;
    of_0_3: "cc91e76", v0_3;
    of_0_4: "b0e0416", v0_4;
    of_0_5: "6eb1994", v0_4;
    of_0_6: "ce2247e", v0_4;
    of_0_7: "05c5d68", v0_4;
    of_0_8: "5defc7d", v0_8;
}

#[test]
fn every_recorded_release_is_tested() {
    let folders = std::fs::read_dir(root().join("tests/released")).unwrap().map(Result::unwrap);
    let recorded = folders.filter(|folder| folder.path().join("stored").is_dir());
    let recorded = BTreeSet::from_iter(recorded.map(|folder| folder.file_name().into_string().unwrap()));

    assert_eq!(recorded, BTreeSet::from_iter(COMMITS.iter().map(|commit| (*commit).to_owned())));
}
