//! Conformance tests for `Store`, run against both the NATS store and the in-memory fake, plus tests that need real
//! servers.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use crate::common;

mod cluster;
mod edited;
mod fixture;
mod large;
mod lost_requests;
mod server;
mod suite;

macro_rules! conformance {
    ($($name:ident)*) => {
        mod real { $(#[tokio::test] async fn $name() { super::suite::$name(<super::fixture::NatsFixture as super::fixture::Fixture>::open().await).await })* }
        mod twin { $(#[tokio::test] async fn $name() { super::suite::$name(<super::fixture::MemFixture as super::fixture::Fixture>::open().await).await })* }
    };
}

conformance! {
    a_cas_at_the_last_revision_succeeds_and_its_revision_grows
    a_cas_at_any_other_revision_is_a_conflict_and_changes_nothing
    a_deleted_key_can_be_created_again
    what_is_removed_leaves_nothing_and_what_was_written_since_stays
    of_many_writers_at_one_revision_exactly_one_wins
    the_snapshot_of_an_empty_scope_comes_at_once_and_is_empty
    the_snapshot_is_one_unit_of_what_exists_and_changes_follow
    changes_of_a_key_come_in_order_and_up_to_the_last
    each_scope_sees_its_own_keys_and_no_others
    a_store_created_anew_ends_the_watch_with_a_gap_and_has_another_identity
    the_identity_is_that_of_meta_whatever_else_is_written
    a_watch_of_a_reader_that_saw_more_than_there_is_begins_with_a_reset
    nothing_is_sent_while_disconnected
}
