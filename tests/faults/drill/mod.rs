//! Drills on real processes: a rolling restart under load, the loss of a zone, and nodes killed immediately after an
//! acknowledgement.
//!
//! The load drills run five nodes in three zones on one NATS server. Library, HTTP and plain NATS clients write and
//! read on all partitions at all consistency levels. A planned change must not fail a request or lose a write. A crash
//! must not lose an acknowledged `quorum` or `strong` write.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::print_stderr, clippy::disallowed_methods)]

pub mod clients;
mod harness;
mod load;
pub mod observations;

use std::collections::BTreeSet;
use std::io::Write;
use std::time::{Duration, Instant};

use clients::{Interface, Plain, REQUEST_LIMIT};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use harness::{ZonedRing, lines};
use load::Load;
use nats_ring::types::Consistency;
use observations::{Failure, Figures, KeyAccount};
use serde_json::json;
use tokio::sync::Mutex;

use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;

/// Serialises the drills, which are timing-sensitive.
static TURN: Mutex<()> = Mutex::const_new(());

const FIVE: [(&str, &str); 5] = [("node-1", "a"), ("node-2", "a"), ("node-3", "b"), ("node-4", "b"), ("node-5", "c")];
/// Duration of the undisturbed baseline measurement.
const AT_REST: Duration = Duration::from_secs(4);
/// How long a drain may take.
const LEFT: Duration = Duration::from_secs(60);
/// Minimum combined request rate of all clients.
const REQUESTS_A_SECOND: f64 = 500.0;

/// Reads every key through every node. Reports each read that returned neither the last acknowledged value nor that of
/// a write with an unknown outcome.
async fn check_all(fixture: &ZonedRing, keys: &[KeyAccount]) -> Vec<String> {
    let mut lost = Vec::new();
    for node in &fixture.cluster.nodes {
        let front = fixture.front_of(node).await;
        let front = &front;
        let name = &node.name;

        let reads = keys.iter().map(|account| async move {
            let read = front.get(&account.key, account.level).await;
            let right = matches!(&read, Ok(read) if account.explains(*read));
            (!right).then(|| format!("through {name}: read {read:?}: {account:?}"))
        });

        lost.extend(futures::future::join_all(reads).await.into_iter().flatten());
    }

    lost
}

/// Prints a line, bypassing the test harness's output capture so that it also appears when the test passes.
fn tell_always(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

fn few(of: &[String]) -> &[String] {
    &of[..of.len().min(8)]
}

/// Prints the abandoned moves and warnings from a node's log.
fn tell(node: &NodeProcess) {
    for line in lines(node, "move abandoned").iter().chain(&lines(node, "WARN")) {
        eprintln!("    {}: {line}", node.name);
    }
}

async fn restart_each(fixture: &mut ZonedRing) {
    for (name, _) in FIVE {
        let began = Instant::now();
        let node = fixture.cluster.take(name);
        node.sigterm();
        assert_eq!(node.wait_exit(LEFT).await, Some(0), "{name}:\n{}", node.log());

        let left = began.elapsed();
        tell(&node);
        fixture.spawn(name);
        fixture.wait_settled().await;
        eprintln!("  {name}: drained in {left:.1?}, whole again {:.1?} later", began.elapsed() - left);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_under_load_fails_no_request_and_loses_no_write() {
    let _turn = TURN.lock().await;
    let mut fixture = ZonedRing::start(&FIVE, "3s").await;
    let load = Load::start(&fixture.interfaces().await, false);

    // Exclude the first requests, which include connection setup.
    tokio::time::sleep(Duration::from_millis(500)).await;
    load.tally.take();
    tokio::time::sleep(AT_REST).await;

    let rest = load.tally.take();
    let began = Instant::now();
    restart_each(&mut fixture).await;

    let lasted = began.elapsed();
    let drill = load.tally.take();
    let keys = load.stop().await;
    let lost = check_all(&fixture, &keys).await;

    fixture.cluster.nodes.iter().for_each(tell);
    tell_always(&format!("{}\n{}", rest.line("at rest", AT_REST), drill.line("drill", lasted)));

    for Figures { failed, lost, .. } in [&rest, &drill] {
        assert!(failed.is_empty(), "{} failed: {:#?}", failed.len(), few(failed));
        assert!(lost.is_empty(), "{} lost: {:#?}", lost.len(), few(lost));
    }

    assert!(lost.is_empty(), "{} lost in the end: {:#?}", lost.len(), few(&lost));
    let rate = drill.answered() as f64 / lasted.as_secs_f64();
    assert!(rate >= REQUESTS_A_SECOND, "{rate} requests a second are too few to show anything");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_a_zone_under_load_loses_no_acknowledged_quorum_or_strong_write() {
    let _turn = TURN.lock().await;
    let mut fixture = ZonedRing::start(&FIVE, "2s").await;
    let load = Load::start(&fixture.interfaces().await, true);

    tokio::time::sleep(Duration::from_secs(2)).await;
    let before = load.tally.take();
    let killed = [fixture.cluster.take("node-1"), fixture.cluster.take("node-2")];
    let began = Instant::now();
    let burst = burst_and_kill(&Plain(fixture.cluster.nats().clone()), &killed).await;

    fixture.wait_settled().await;
    let settled_after = began.elapsed();

    // Let the load run on the recovered ring.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let lasted = began.elapsed();
    let after = load.tally.take();
    let mut keys = load.stop().await;

    keys.retain(|account| account.level != Consistency::Eventual);
    let acknowledged = keys.iter().filter(|account| account.acknowledged.is_some()).count();
    assert!(
        acknowledged > keys.len() / 2,
        "{acknowledged} of {} keys were written: too few to show anything",
        keys.len()
    );

    keys.extend(burst);
    let lost = check_all(&fixture, &keys).await;
    let open = keys.iter().filter(|account| account.open.is_some()).count();

    eprintln!("zone a killed, whole after {settled_after:.1?}; {open} writes with unknown outcome");
    eprintln!("{}\n{}", before.line("before", Duration::from_secs(2)), after.line("after", lasted));
    assert!(before.lost.is_empty(), "{} lost before: {:#?}", before.lost.len(), few(&before.lost));
    assert!(after.lost.is_empty(), "{} lost: {:#?}", after.lost.len(), few(&after.lost));
    assert!(lost.is_empty(), "{} lost in the end: {:#?}", lost.len(), few(&lost));
}

/// Number of writes in the burst that complete before the kill.
const ACKNOWLEDGED: usize = 16;

/// Sends one `quorum` write to each partition concurrently, and kills `victims` while the acknowledgements arrive.
async fn burst_and_kill(plain: &Plain, victims: &[NodeProcess]) -> Vec<KeyAccount> {
    let mut writes: FuturesUnordered<_> = load::keys("burst")
        .into_values()
        .map(|key| async move {
            let mut account = KeyAccount::new(key, Consistency::Quorum);
            match plain.set(&account.key, 1, account.level).await {
                Ok(()) => account.acknowledged = Some(1),
                Err(Failure::Unknown(_)) => account.open = Some(1),
                Err(Failure::Refused(_)) => {}
            }

            account
        })
        .collect();

    let mut accounts = Vec::new();
    while let Some(account) = writes.next().await {
        accounts.push(account);

        if accounts.len() == ACKNOWLEDGED {
            victims.iter().for_each(NodeProcess::kill9);
        }
    }

    accounts
}

/// How long a key may be without an owner: the one-second lease plus the takeover.
const READ_AGAIN: Duration = Duration::from_secs(20);
/// Rounds per ring. Two rings run concurrently, because a round mostly waits for a lease to expire.
const ROUNDS: usize = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_any_node_right_after_a_quorum_or_strong_ack_loses_nothing() {
    let _turn = TURN.lock().await;
    tokio::join!(kill_on_acknowledgement(0), kill_on_acknowledgement(32));
}

async fn kill_on_acknowledgement(first_partition: usize) {
    let mut fixture =
        ZonedRing::start(&[("node-1", "a"), ("node-2", "b"), ("node-3", "c"), ("node-4", "a")], "1s").await;
    let keys: Vec<String> = load::keys("round").into_values().skip(first_partition).take(ROUNDS).collect();
    let mut written = Vec::new();
    let mut took = Vec::new();
    let mut restarted = BTreeSet::new();

    for (round, key) in keys.iter().enumerate() {
        let level = if round % 2 == 0 { Consistency::Quorum } else { Consistency::Strong };
        let killed = write_and_kill(&mut fixture, key, round, level).await;
        let began = Instant::now();

        written.push(KeyAccount { acknowledged: Some(round as u64), ..KeyAccount::new(key.clone(), level) });
        let front = fixture.front_of(&fixture.cluster.nodes[round % fixture.cluster.nodes.len()]).await;
        let what = format!("{key} is read: {killed} was killed");

        // Retry, because a request routed to the killed node gets no response.
        let read = eventually(READ_AGAIN, &what, || front.get(key, Consistency::Eventual)).await;
        assert_eq!(read, Some(round as u64), "{what}");

        took.push(began.elapsed());

        // A node that is killed twice in a row would be held back as a crash loop.
        if restarted.insert(killed.clone()) {
            fixture.spawn(&killed);
        } else {
            fixture.spawn_instead(&killed, &format!("spare-{round}"));
        }

        fixture.wait_settled().await;
    }

    let lost = check_all(&fixture, &written).await;
    assert!(lost.is_empty(), "{lost:#?}");

    took.sort_unstable();
    eprintln!(
        "{ROUNDS} nodes killed; until its key was read again: p50 {:.1?}, max {:.1?}",
        took[ROUNDS / 2],
        took[ROUNDS - 1]
    );
}

/// Retries a write until it is acknowledged, then immediately kills a node and returns its name.
///
/// The victim is usually the owner. In other rounds it rotates over the nodes, and so may be a replica, the forwarding
/// node or the coordinator.
async fn write_and_kill(fixture: &mut ZonedRing, key: &str, round: usize, level: Consistency) -> String {
    let plain = Plain(fixture.cluster.nats().clone());
    let end = Instant::now() + REQUEST_LIMIT;
    loop {
        match plain.ask("set", json!({"key": key, "value": round, "consistency": level.as_str()})).await {
            Ok(answer) => {
                let owner = answer["node"].as_str().unwrap();
                let name = match round % 5 {
                    0..3 => owner.to_owned(),
                    other => fixture.cluster.nodes[(round + other) % fixture.cluster.nodes.len()].name.clone(),
                };

                fixture.cluster.take(&name).kill9();
                return name;
            }
            Err(Failure::Refused(_) | Failure::Unknown(_)) if Instant::now() < end => {}
            Err(failure) => panic!("{key}: {failure:?}"),
        }
    }
}
