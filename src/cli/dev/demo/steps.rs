//! The demo's steps, in order. Each prints what it did, or fails with the reason.

use std::time::Duration;

use futures::StreamExt;
use tokio::time::sleep;

use super::cluster::DemoCluster;
use super::entries::{self, DemoEntries, ReadResults};
use super::load::{BackgroundLoad, DemoLoadStats};
use crate::cli::common::exit::CliError;
use crate::cli::common::status_text::format_elapsed;
use crate::cli::dev::node::DevNodeState;
use crate::types::{BootClock, Clock};

const NODES: usize = 5;
/// Indexes of the nodes that are drained, killed and frozen.
const DRAINED: usize = 1;
const KILLED: usize = 2;
const FROZEN: usize = 3;
/// Maximum time for a killed node's partitions to respond again. Well above the 3 s lease, because the machine may be
/// busy.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Runs all steps and returns a one-line summary.
pub(super) async fn run_steps(cluster: &mut DemoCluster) -> Result<String, CliError> {
    let entries = DemoEntries::new();
    start_nodes(cluster).await?;
    fill(cluster, &entries).await?;

    let join_stats = join(cluster, &entries).await?;
    let drain_stats = drain(cluster, &entries).await?;
    let outage = kill(cluster, &entries).await?;

    read_all(cluster, &entries).await?;
    freeze(cluster, &entries).await?;
    read_all(cluster, &entries).await?;

    Ok(format!(
        "{} requests while nodes joined and drained, 0 failed. kill -9 lost 0 of {} entries, and all 64 partitions \
         were available again after {}.",
        join_stats.requests + drain_stats.requests,
        entries.all().len(),
        format_elapsed(outage)
    ))
}

async fn start_nodes(cluster: &mut DemoCluster) -> Result<(), CliError> {
    for _ in 0..NODES {
        cluster.fleet.add(None).map_err(|error| cluster.failure(&error.to_string()))?;
    }

    let elapsed = cluster.wait_until("waiting for five ready, balanced nodes", |fleet, ring_state| {
        let ready = fleet.members.iter().all(|member| member.state == DevNodeState::Ready);
        let owned_counts = fleet.members.iter().map(|member| ring_state.owned_count(&member.name));
        ready && ring_state.is_complete() && is_balanced(owned_counts)
    });

    let elapsed = elapsed.await?;
    let owned_counts: Vec<String> = cluster.owned_counts().iter().map(ToString::to_string).collect();
    cluster.log(&format!(
        "{NODES} nodes in zones a and b are ready after {}; they own {} partitions",
        format_elapsed(elapsed),
        owned_counts.join(", ")
    ));

    Ok(())
}

/// Whether the nodes' partition counts differ by at most one.
fn is_balanced(owned_counts: impl Iterator<Item = usize> + Clone) -> bool {
    owned_counts.clone().max().unwrap_or(0) <= owned_counts.min().unwrap_or(0) + 1
}

async fn fill(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<(), CliError> {
    let keys = entries.all();
    let nodes = cluster.addresses(None);
    entries::set(&cluster.http, &nodes, &keys).await.map_err(|reason| cluster.failure(&reason))?;
    cluster.log(&format!("{} entries written, through all nodes in turn", keys.len()));

    read_all(cluster, entries).await
}

/// Reads and verifies every entry through every node.
async fn read_all(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<(), CliError> {
    let keys = entries.all();
    let nodes = cluster.addresses(None);
    let results = entries::get(&cluster.http, &nodes, &keys).await;

    expect_all_correct(cluster, &results, keys.len() * nodes.len())?;
    cluster.log(&format!("{} reads, all correct: every entry through each of {} nodes", results.correct, nodes.len()));
    Ok(())
}

fn expect_all_correct(cluster: &DemoCluster, results: &ReadResults, expected: usize) -> Result<(), CliError> {
    if results.correct == expected {
        return Ok(());
    }

    let first = results.wrong.first().or(results.missing.first()).map_or("", String::as_str);
    let missing = results.missing.len();
    let wrong = results.wrong.len();

    Err(cluster.failure(&format!("of {expected} reads, {missing} missed and {wrong} failed (first: {first})")))
}

/// No request may fail during a planned change.
fn expect_none_failed(cluster: &DemoCluster, phase: &str, stats: &DemoLoadStats) -> Result<(), CliError> {
    let Some(first) = stats.failures.first() else { return Ok(()) };
    let text = format!("{phase}: {} of {} requests failed (first: {first})", stats.failures.len(), stats.requests);

    Err(cluster.failure(&text))
}

async fn join(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<DemoLoadStats, CliError> {
    let before: Vec<Option<String>> = cluster.ring_state.cells.iter().map(|cell| cell.owner.clone()).collect();
    let load = BackgroundLoad::start(&cluster.bus, &cluster.http, &cluster.addresses(None));
    let (index, _) = cluster.fleet.add(None).map_err(|error| cluster.failure(&error.to_string()))?;

    let elapsed = cluster.wait_until("waiting for a sixth node to join and receive partitions", |fleet, ring_state| {
        let owned_counts = fleet.members.iter().map(|member| ring_state.owned_count(&member.name));
        fleet.members[index].state == DevNodeState::Ready
            && ring_state.is_complete()
            && ring_state.moves.is_empty()
            && is_balanced(owned_counts)
    });

    let elapsed = elapsed.await;
    let stats = load.stop().await;
    let elapsed = elapsed?;

    expect_none_failed(cluster, "while a node joined", &stats)?;
    let name = cluster.fleet.members[index].name.clone();
    let moved = cluster.ring_state.cells.iter().zip(&before).filter(|(cell, owner)| cell.owner != **owner).count();

    if moved != cluster.ring_state.owned_count(&name) {
        let owned = cluster.ring_state.owned_count(&name);
        return Err(cluster.failure(&format!("{moved} partitions changed owner, but {name} received {owned}")));
    }

    cluster.log(&format!(
        "{name} joined under load after {}: {moved} partitions moved, all to the new node",
        format_elapsed(elapsed)
    ));

    report_load(cluster, &stats);
    read_all(cluster, entries).await?;
    Ok(stats)
}

fn report_load(cluster: &DemoCluster, stats: &DemoLoadStats) {
    let slowest = stats.slowest.as_millis();
    cluster.log(&format!(
        "  meanwhile {} requests over HTTP and plain NATS, 0 failed; the slowest write and read together took \
         {slowest} ms",
        stats.requests
    ));
}

async fn drain(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<DemoLoadStats, CliError> {
    // NATS requests also reach the draining node. HTTP clients use only the remaining nodes.
    let load = BackgroundLoad::start(&cluster.bus, &cluster.http, &cluster.addresses(Some(DRAINED)));
    let name = cluster.fleet.members[DRAINED].name.clone();
    cluster.fleet.stop(DRAINED).map_err(|error| cluster.failure(&error.to_string()))?;

    let elapsed = cluster.wait_until("waiting for a node to drain and exit", |fleet, ring_state| {
        matches!(fleet.members[DRAINED].state, DevNodeState::Exited(_)) && ring_state.is_complete()
    });

    let elapsed = elapsed.await;
    let stats = load.stop().await;
    let elapsed = elapsed?;

    expect_none_failed(cluster, "while a node drained", &stats)?;

    if cluster.fleet.members[DRAINED].failed {
        let detail = cluster.fleet.members[DRAINED].state.detail().unwrap_or_default().to_owned();
        return Err(cluster.failure(&format!("{name} did not drain: {detail}")));
    }

    cluster.log(&format!(
        "{name} drained under load (SIGTERM): it handed off all partitions and exited with code 0 after {}",
        format_elapsed(elapsed)
    ));

    report_load(cluster, &stats);
    read_all(cluster, entries).await?;
    Ok(stats)
}

/// Kills a node. Returns the time until all partitions responded again.
async fn kill(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<Duration, CliError> {
    let name = cluster.fleet.members[KILLED].name.clone();
    let owners: Vec<Option<String>> = cluster.ring_state.cells.iter().map(|cell| cell.owner.clone()).collect();
    let owned_by_killed = |partition: usize| owners[partition].as_deref() == Some(name.as_str());
    let owned_keys = entries.in_partitions(owned_by_killed);
    let started = BootClock.now();
    cluster.fleet.kill(KILLED).map_err(|error| cluster.failure(&error.to_string()))?;
    let owned = owners.iter().filter(|owner| owner.as_deref() == Some(name.as_str())).count();
    cluster.log(&format!("{name} killed (kill -9) with {owned} partitions and {} entries", owned_keys.len()));
    let nodes = cluster.addresses(Some(KILLED));
    // Wait for the exit first, or the killed node itself might still respond.
    cluster
        .wait_until("waiting for the killed node to exit", |fleet, _| {
            matches!(fleet.members[KILLED].state, DevNodeState::Exited(_))
        })
        .await?;
    wait_for_responses(cluster, &nodes, &entries.one_per_partition()).await?;
    let outage = BootClock.now().since(started);
    cluster.wait_until("waiting for failover from the killed node", |_, ring_state| ring_state.is_complete()).await?;
    cluster.log(&format!("all {} partitions were available again after {}", owners.len(), format_elapsed(outage)));

    let results = entries::get(&cluster.http, &nodes[..1], &entries.all()).await;
    expect_all_correct(cluster, &results, entries.all().len())?;
    cluster.log(&format!("no data lost: the {} entries that {name} owned were served from replicas", owned_keys.len()));
    Ok(outage)
}

/// Freezes a node beyond its lease. The others must take over, and the node must detect its eviction when thawed.
async fn freeze(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<(), CliError> {
    let name = cluster.fleet.members[FROZEN].name.clone();
    let before = cluster.ring_state.cells.clone();
    let was_owned_by_frozen = |partition: usize| before[partition].owner.as_deref() == Some(name.as_str());
    let owned = cluster.ring_state.owned_count(&name);

    cluster.fleet.freeze(FROZEN).map_err(|error| cluster.failure(&error.to_string()))?;
    let failover_time = cluster.wait_until("waiting for failover from the frozen node", |_, ring_state| {
        ring_state.owned_count(&name) == 0 && ring_state.is_complete()
    });

    let failover_time = failover_time.await?;

    if let Some(index) = (0..before.len())
        .find(|index| was_owned_by_frozen(*index) && cluster.ring_state.cells[*index].epoch <= before[*index].epoch)
    {
        return Err(cluster.failure(&format!("partition {index} changed owner without a higher epoch")));
    }

    cluster.log(&format!(
        "{name} frozen (SIGSTOP): after {} other nodes owned its {owned} partitions, each at a higher epoch",
        format_elapsed(failover_time)
    ));

    cluster.fleet.thaw(FROZEN).map_err(|error| cluster.failure(&error.to_string()))?;
    let rejoin_time = cluster.wait_until("waiting for the thawed node to rejoin", |fleet, ring_state| {
        let owned_counts = fleet.members.iter().filter(|member| member.process.is_some());
        let owned_counts = owned_counts.map(|member| ring_state.owned_count(&member.name));
        fleet.members[FROZEN].state == DevNodeState::Ready
            && ring_state.is_complete()
            && ring_state.moves.is_empty()
            && is_balanced(owned_counts)
    });

    let rejoin_time = rejoin_time.await?;

    // Read through the thawed node, which must return the ring's data rather than its own stale state.
    let owned_keys = entries.in_partitions(was_owned_by_frozen);
    let thawed_address = cluster.fleet.members[FROZEN].address.map_or_else(Vec::new, |address| vec![address]);
    let results = entries::get(&cluster.http, &thawed_address, &owned_keys).await;

    expect_all_correct(cluster, &results, owned_keys.len())?;
    cluster.log(&format!(
        "{name} thawed (SIGCONT): it detected its eviction and rejoined after {}; no data lost",
        format_elapsed(rejoin_time)
    ));

    Ok(())
}

/// Reads each key until it gets a response, whether a hit or a miss.
async fn wait_for_responses(
    cluster: &DemoCluster,
    nodes: &[std::net::SocketAddr],
    keys: &[&str],
) -> Result<(), CliError> {
    let requests = keys.iter().zip(nodes.iter().cycle()).map(|(key, node)| async move {
        let started = BootClock.now();
        loop {
            match entries::get_one(&cluster.http, *node, key).await {
                Ok(_) => return Ok(()),
                Err(reason) if BootClock.now().since(started) > FAILOVER_TIMEOUT => {
                    return Err(format!("{key}: {reason}"));
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    });

    let results: Vec<Result<(), String>> = futures::stream::iter(requests).buffer_unordered(keys.len()).collect().await;
    let first_error = results.into_iter().find_map(Result::err);
    first_error.map_or(Ok(()), |error| {
        Err(cluster.failure(&format!("no response within {FAILOVER_TIMEOUT:?} after kill -9: {error}")))
    })
}
