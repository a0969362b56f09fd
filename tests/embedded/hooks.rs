//! Service hooks during ownership changes, with in-process nodes and a real NATS server.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use crate::common;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use common::eventually::eventually;
use common::nats_server::NatsServer;
use common::recorder::{Call, Embedded, Recorder, settled};
use nats_ring::node::NodeError;
use nats_ring::ring::{Event, Timing};
use nats_ring::service::Release;
use nats_ring::types::{BootClock, Clock, Epoch, PartitionId, Time};

const LIMIT: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_and_drain_call_the_hooks_once_each_in_epoch_order() {
    let server = NatsServer::start();
    let fast = Embedded::fast(server.connect_options());

    // Use a lease long enough for a busy machine, because an abandoned move would call the hooks again.
    let timing = Timing { join_debounce: fast.timing.join_debounce, ..Timing::for_lease(Duration::from_secs(6)) };
    let embedded = Embedded { timing, ..fast };
    let first = Recorder::new("first");
    let second = Recorder::new("second");
    let one = embedded.start("one", first.clone()).await;

    settled(&one, 1, LIMIT).await;
    let two = embedded.start("two", second.clone()).await;
    settled(&one, 2, LIMIT).await;

    let handed = first.calls().iter().filter(|call| matches!(call, Call::Release(_, _, Release::Handoff))).count();
    assert_eq!(handed, 8, "exactly half of 16 move: {:?}", first.calls());

    one.shutdown().await.unwrap();
    settled(&two, 1, LIMIT).await;

    let released = first.calls().iter().filter(|call| matches!(call, Call::Release(..))).count();
    assert_eq!(released, 16, "a drain releases everything");

    // The last node has no successor to hand off to. Epochs must still continue when a new node starts.
    two.shutdown().await.unwrap();
    let third = Recorder::new("third");
    let again = embedded.start("three", third.clone()).await;

    settled(&again, 1, LIMIT).await;
    assert!(third.calls().iter().all(|call| matches!(call, Call::Own(_, epoch) if *epoch > Epoch::new(1))));

    for recorder in [first, second, third] {
        recorder.assert_in_order();
    }

    again.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_on_own_gives_that_partition_to_another_node() {
    let server = NatsServer::start();
    let embedded = Embedded::fast(server.connect_options());
    let bad = Recorder::new("bad");
    let good = Recorder::new("good");
    let broken = PartitionId::new(3);

    bad.faults.lock().unwrap().own_fails.insert(broken);
    let one = embedded.start("one", bad.clone()).await;
    let mut events = one.events();

    eventually(LIMIT, "the other fifteen are served", || async {
        let served = one.owned_partitions().len();
        if served == 15 { Ok(()) } else { Err(served) }
    })
    .await;

    let two = embedded.start("two", good.clone()).await;
    eventually(LIMIT, "the other node serves it", || async {
        let owner = two.route(broken).map(|route| route.owner.node.to_string());
        if owner.as_deref() == Some("two") { Ok(()) } else { Err(owner) }
    })
    .await;

    // The claim becomes visible before the hook is called.
    eventually(LIMIT, "the other node's hook was called", || async {
        let calls = good.calls();
        if calls.iter().any(|call| matches!(call, Call::Own(p, _) if *p == broken)) { Ok(()) } else { Err(calls) }
    })
    .await;

    assert!(!bad.calls().iter().any(|call| matches!(call, Call::Own(p, _) if *p == broken)));
    let mut failed = false;
    while let Ok(event) = events.try_recv() {
        failed |= matches!(&*event, Event::HookFailed { hook: "on_own", .. });
    }

    assert!(failed, "the failure is an event");
    two.shutdown().await.unwrap();
    one.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_on_own_is_retried_when_there_is_no_other_node() {
    let server = NatsServer::start();
    let embedded = Embedded::fast(server.connect_options());
    let service = Recorder::new("one");
    let broken = PartitionId::new(3);

    service.faults.lock().unwrap().own_fails.insert(broken);
    let one = embedded.start("one", service.clone()).await;
    eventually(LIMIT, "the other fifteen are served", || async {
        let served = one.owned_partitions().len();
        if served == 15 { Ok(()) } else { Err(served) }
    })
    .await;

    service.faults.lock().unwrap().own_fails.clear();
    settled(&one, 1, LIMIT).await;
    one.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_hook_is_reported_then_costs_the_node_its_lease() {
    let server = NatsServer::start();
    let mut embedded = Embedded::fast(server.connect_options());
    embedded.timing.hook_slow = Duration::from_millis(300);
    embedded.timing.hook_limit = Duration::from_secs(1);

    let bad = Recorder::new("bad");
    let good = Recorder::new("good");
    let two = embedded.start("two", good.clone()).await;

    settled(&two, 1, LIMIT).await;
    bad.faults.lock().unwrap().own_hangs.extend((0..16).map(PartitionId::new));

    let one = embedded.start("one", bad.clone()).await;
    let mut events = one.events();
    assert_eq!(tokio::time::timeout(LIMIT, one.wait()).await.unwrap(), Err(NodeError::HookHung));

    let mut slow = false;
    let mut hung = false;
    while let Ok(event) = events.try_recv() {
        slow |= matches!(&*event, Event::HookSlow { hook: "on_own", .. });
        hung |= matches!(&*event, Event::HookHung { hook: "on_own", .. });
    }

    assert!(slow && hung, "slow {slow}, hung {hung}");
    settled(&two, 1, LIMIT).await;
    two.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_release_hook_also_hits_the_hook_limit() {
    let server = NatsServer::start();
    let mut embedded = Embedded::fast(server.connect_options());
    embedded.timing.hook_limit = Duration::from_secs(1);

    let bad = Recorder::new("bad");
    let good = Recorder::new("good");
    let one = embedded.start("one", bad.clone()).await;

    settled(&one, 1, LIMIT).await;
    bad.faults.lock().unwrap().release_hangs = true;

    let two = embedded.start("two", good.clone()).await;
    assert_eq!(tokio::time::timeout(LIMIT, one.wait()).await.unwrap(), Err(NodeError::HookHung));

    settled(&two, 1, LIMIT).await;
    two.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_outage_longer_than_the_lease_suspends_and_resumes_without_hooks_or_new_epochs() {
    let mut server = NatsServer::start();
    let embedded = Embedded::fast(server.connect_options());
    let first = Recorder::new("first");
    let second = Recorder::new("second");
    let one = embedded.start("one", first.clone()).await;
    let two = embedded.start("two", second.clone()).await;

    settled(&one, 2, LIMIT).await;
    settled(&two, 2, LIMIT).await;

    let before = (first.calls(), second.calls());
    let epochs = |ring: &nats_ring::node::Ring| ring.status().partitions.iter().map(|p| p.epoch).collect::<Vec<_>>();
    let epochs_before = epochs(&one);
    let mut events = one.events();

    server.stop();
    eventually(LIMIT, "both are suspended", || async {
        let margins = (one.status().lease_margin, two.status().lease_margin);
        if margins == (Duration::ZERO, Duration::ZERO) { Ok(()) } else { Err(margins) }
    })
    .await;

    assert!(!one.owns_key(b"any") && !two.owns_key(b"any"), "a suspended node must not take itself for the owner");

    // Four leases.
    tokio::time::sleep(Duration::from_secs(4)).await;
    server.start_again();
    eventually(LIMIT, "both are back", || async {
        let reasons = (one.status().not_ready, two.status().not_ready);
        if reasons == (None, None) { Ok(()) } else { Err(reasons) }
    })
    .await;

    // Wait two more leases, long enough for any eviction to happen.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(epochs(&one), epochs_before);
    assert_eq!((first.calls(), second.calls()), before);

    let mut resumed = false;
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(&*event, Event::Evicted { .. } | Event::LeaseLost { .. }), "{event:?}");
        resumed |= matches!(&*event, Event::Resumed { .. });
    }

    assert!(resumed);
    one.shutdown().await.unwrap();
    two.shutdown().await.unwrap();
}

/// A clock that blocks its callers while `wedged` is set, which stalls the node's event loop.
struct WedgingClock {
    wedged: AtomicBool,
}

impl Clock for WedgingClock {
    fn now(&self) -> Time {
        while self.wedged.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(10));
        }

        BootClock.now()
    }
}

#[test]
fn a_node_with_a_stalled_loop_loses_its_lease_despite_live_connections() {
    let runtime =
        |threads| tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build().unwrap();
    let server = NatsServer::start();
    let clock = Arc::new(WedgingClock { wedged: AtomicBool::new(false) });
    let healthy = Embedded::fast(server.connect_options());
    let wedging = Embedded { clock: clock.clone(), ..Embedded::fast(server.connect_options()) };

    // Use enough threads that some remain for connections and their timeouts while others are blocked.
    let wedged_runtime = runtime(8);
    let test = runtime(2);
    let first = Recorder::new("first");
    let second = Recorder::new("second");
    let one = wedged_runtime.block_on(wedging.start("one", first.clone()));

    // Wait on the node's own status. Other nodes see its claims before its `on_own` runs, and a partition that the
    // service never received would not be reported as lost.
    wedged_runtime.block_on(settled(&one, 1, LIMIT));
    test.block_on(async {
        let two = healthy.start("two", second.clone()).await;
        settled(&two, 2, LIMIT).await;
        clock.wedged.store(true, Ordering::SeqCst);
        settled(&two, 1, LIMIT).await;
        clock.wedged.store(false, Ordering::SeqCst);

        // The node detects its eviction, notifies its service, and rejoins as a new incarnation.
        settled(&two, 2, LIMIT).await;
        two.shutdown().await.unwrap();
    });

    assert!(first.calls().iter().any(|call| matches!(call, Call::Release(_, _, Release::Lost))));
    first.assert_in_order();
    wedged_runtime.block_on(async { one.shutdown().await.unwrap() });
}
