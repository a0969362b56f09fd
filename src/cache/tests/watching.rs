//! Tests of the changes that are reported to watchers.

use std::sync::atomic::Ordering;

use super::*;
use crate::cache::engine::context::CommandContext;
use crate::cache::engine::writes;

#[tokio::test]
async fn the_rejection_of_a_write_is_reported_even_if_the_key_has_no_entry() {
    for entry in [None, Some((&b"1"[..], &b""[..]))] {
        let (owner, epoch_1) = node().owning(grant(0, 1)).await;

        let store = &owner.cache.store;
        let written = owner.set(&epoch_1, b"other", b"1", None).await;
        store.feed.is_watched.store(true, Ordering::Relaxed);

        let partition = store.partition(epoch_1.partition).unwrap();
        partition.write().outbox.add(b"", written, b"k", entry);
        partition.write().outbox.note_rejection(b"", written, "no");

        let evict = || writes::delete(store, &CommandContext::new(&epoch_1, b"k"), &Condition::if_version(written));
        assert!(evict().is_ok() && evict().is_ok());

        let changes = store.feed.take().changes;
        assert!(
            matches!(&changes[..], [change] if change.json.starts_with(r#"{"event":"delete","key":"k""#)),
            "{changes:?}"
        );
    }
}

#[tokio::test]
async fn an_owner_without_a_lease_reports_a_gap_instead_of_an_expiry() {
    let (owner, without_lease) = node().owning(grant(0, 1)).await;

    let feed = &owner.cache.store.feed;
    feed.watch_expiry();
    assert!(feed.take().expiries.missed);

    owner.set(&without_lease, b"lock", b"1", Some(1000)).await;
    owner.clock.advance(Duration::from_secs(2));
    assert_eq!(owner.sweep(10), 1);

    let buffered = feed.take();
    assert!(buffered.changes.is_empty() && buffered.expiries.missed && !buffered.writes.missed);
}
