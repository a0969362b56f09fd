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
    let joined = join(cluster, &entries).await?;
    let drained = drain(cluster, &entries).await?;
    let gap = kill(cluster, &entries).await?;
    read_all(cluster, &entries).await?;
    freeze(cluster, &entries).await?;
    read_all(cluster, &entries).await?;
    Ok(format!(
        "{} requests while nodes joined and drained, 0 failed. kill -9 lost 0 of {} entries, and all 64 partitions \
         were available again after {}.",
        joined.requests + drained.requests,
        entries.all().len(),
        format_elapsed(gap)
    ))
}

async fn start_nodes(cluster: &mut DemoCluster) -> Result<(), CliError> {
    for _ in 0..NODES {
        cluster.fleet.add(None).map_err(|error| cluster.failed(&error.to_string()))?;
    }
    let took = cluster.wait_until("waiting for five ready, balanced nodes", |fleet, ring_state| {
        let ready = fleet.members.iter().all(|member| member.state == DevNodeState::Ready);
        let shares = fleet.members.iter().map(|member| ring_state.owned_count(&member.name));
        ready && ring_state.is_complete() && balanced(shares)
    });
    let took = took.await?;
    let shares: Vec<String> = cluster.shares().iter().map(ToString::to_string).collect();
    cluster.log(&format!(
        "{NODES} nodes in zones a and b are ready after {}; they own {} partitions",
        format_elapsed(took),
        shares.join(", ")
    ));
    Ok(())
}

fn balanced(shares: impl Iterator<Item = usize> + Clone) -> bool {
    shares.clone().max().unwrap_or(0) <= shares.min().unwrap_or(0) + 1
}

async fn fill(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<(), CliError> {
    let (all, nodes) = (entries.all(), cluster.addresses(None));
    entries::set(&cluster.http, &nodes, &all).await.map_err(|reason| cluster.failed(&reason))?;
    cluster.log(&format!("{} entries written, through all nodes in turn", all.len()));
    read_all(cluster, entries).await
}

/// Reads and verifies every entry through every node.
async fn read_all(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<(), CliError> {
    let (all, nodes) = (entries.all(), cluster.addresses(None));
    let found = entries::get(&cluster.http, &nodes, &all).await;
    expect_all_correct(cluster, &found, all.len() * nodes.len())?;
    cluster.log(&format!("{} reads, all correct: every entry through each of {} nodes", found.correct, nodes.len()));
    Ok(())
}

fn expect_all_correct(cluster: &DemoCluster, found: &ReadResults, wanted: usize) -> Result<(), CliError> {
    if found.correct == wanted {
        return Ok(());
    }
    let first = found.wrong.first().or(found.missing.first()).map_or("", String::as_str);
    let (missing, wrong) = (found.missing.len(), found.wrong.len());
    Err(cluster.failed(&format!("of {wanted} reads, {missing} missed and {wrong} failed (first: {first})")))
}

/// No request may fail during a planned change.
fn expect_none_failed(cluster: &DemoCluster, what: &str, stats: &DemoLoadStats) -> Result<(), CliError> {
    match stats.failures.first() {
        None => Ok(()),
        Some(first) => {
            let text =
                format!("{what}: {} of {} requests failed (first: {first})", stats.failures.len(), stats.requests);
            Err(cluster.failed(&text))
        }
    }
}

async fn join(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<DemoLoadStats, CliError> {
    let before: Vec<Option<String>> = cluster.ring_state.cells.iter().map(|cell| cell.owner.clone()).collect();
    let load = BackgroundLoad::start(&cluster.bus, &cluster.http, &cluster.addresses(None));
    let (index, _) = cluster.fleet.add(None).map_err(|error| cluster.failed(&error.to_string()))?;
    let took = cluster.wait_until("waiting for a sixth node to join and receive partitions", |fleet, ring_state| {
        let shares = fleet.members.iter().map(|member| ring_state.owned_count(&member.name));
        fleet.members[index].state == DevNodeState::Ready
            && ring_state.is_complete()
            && ring_state.moves.is_empty()
            && balanced(shares)
    });
    let took = took.await;
    let stats = load.stop().await;
    let took = took?;
    expect_none_failed(cluster, "while a node joined", &stats)?;
    let name = cluster.fleet.members[index].name.clone();
    let moved = cluster.ring_state.cells.iter().zip(&before).filter(|(cell, owner)| cell.owner != **owner).count();
    if moved != cluster.ring_state.owned_count(&name) {
        let owned = cluster.ring_state.owned_count(&name);
        return Err(cluster.failed(&format!("{moved} partitions changed owner, but {name} received {owned}")));
    }
    cluster.log(&format!(
        "{name} joined under load after {}: {moved} partitions moved, all to the new node",
        format_elapsed(took)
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
    cluster.fleet.stop(DRAINED).map_err(|error| cluster.failed(&error.to_string()))?;
    let took = cluster.wait_until("waiting for a node to drain and exit", |fleet, ring_state| {
        matches!(fleet.members[DRAINED].state, DevNodeState::Ended(_)) && ring_state.is_complete()
    });
    let took = took.await;
    let stats = load.stop().await;
    let took = took?;
    expect_none_failed(cluster, "while a node drained", &stats)?;
    if cluster.fleet.members[DRAINED].failed {
        let detail = cluster.fleet.members[DRAINED].state.detail().unwrap_or_default().to_owned();
        return Err(cluster.failed(&format!("{name} did not drain: {detail}")));
    }
    cluster.log(&format!(
        "{name} drained under load (SIGTERM): it handed off all partitions and exited with code 0 after {}",
        format_elapsed(took)
    ));
    report_load(cluster, &stats);
    read_all(cluster, entries).await?;
    Ok(stats)
}

/// Kills a node. Returns the time until all partitions responded again.
async fn kill(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<Duration, CliError> {
    let name = cluster.fleet.members[KILLED].name.clone();
    let owners: Vec<Option<String>> = cluster.ring_state.cells.iter().map(|cell| cell.owner.clone()).collect();
    let of_killed = |partition: usize| owners[partition].as_deref() == Some(name.as_str());
    let owned_keys = entries.of_partitions(of_killed);
    let begin = BootClock.now();
    cluster.fleet.kill(KILLED).map_err(|error| cluster.failed(&error.to_string()))?;
    let owned = owners.iter().filter(|owner| owner.as_deref() == Some(name.as_str())).count();
    cluster.log(&format!("{name} killed (kill -9) with {owned} partitions and {} entries", owned_keys.len()));
    let nodes = cluster.addresses(Some(KILLED));
    // Wait for the exit first, or the killed node itself might still respond.
    cluster
        .wait_until("waiting for the killed node to exit", |fleet, _| {
            matches!(fleet.members[KILLED].state, DevNodeState::Ended(_))
        })
        .await?;
    wait_for_responses(cluster, &nodes, &entries.one_each()).await?;
    let gap = BootClock.now().since(begin);
    cluster.wait_until("waiting for failover from the killed node", |_, ring_state| ring_state.is_complete()).await?;
    cluster.log(&format!("all {} partitions were available again after {}", owners.len(), format_elapsed(gap)));

    let found = entries::get(&cluster.http, &nodes[..1], &entries.all()).await;
    expect_all_correct(cluster, &found, entries.all().len())?;
    cluster.log(&format!("no data lost: the {} entries that {name} owned were served from replicas", owned_keys.len()));
    Ok(gap)
}

/// Freezes a node beyond its lease. The others must take over, and the node must detect its eviction when thawed.
async fn freeze(cluster: &mut DemoCluster, entries: &DemoEntries) -> Result<(), CliError> {
    let name = cluster.fleet.members[FROZEN].name.clone();
    let before: Vec<(Option<String>, u64)> =
        cluster.ring_state.cells.iter().map(|cell| (cell.owner.clone(), cell.epoch)).collect();
    let had = |partition: usize| before[partition].0.as_deref() == Some(name.as_str());
    let owned = cluster.ring_state.owned_count(&name);
    cluster.fleet.freeze(FROZEN).map_err(|error| cluster.failed(&error.to_string()))?;
    let taken_over = cluster.wait_until("waiting for failover from the frozen node", |_, ring_state| {
        ring_state.owned_count(&name) == 0 && ring_state.is_complete()
    });
    let taken_over = taken_over.await?;
    if let Some(index) =
        (0..before.len()).find(|index| had(*index) && cluster.ring_state.cells[*index].epoch <= before[*index].1)
    {
        return Err(cluster.failed(&format!("partition {index} changed owner without a higher epoch")));
    }
    cluster.log(&format!(
        "{name} frozen (SIGSTOP): after {} other nodes owned its {owned} partitions, each at a higher epoch",
        format_elapsed(taken_over)
    ));
    cluster.fleet.thaw(FROZEN).map_err(|error| cluster.failed(&error.to_string()))?;
    let rejoined = cluster.wait_until("waiting for the thawed node to rejoin", |fleet, ring_state| {
        let shares = fleet.members.iter().filter(|member| member.process.is_some());
        let shares = shares.map(|member| ring_state.owned_count(&member.name));
        fleet.members[FROZEN].state == DevNodeState::Ready
            && ring_state.is_complete()
            && ring_state.moves.is_empty()
            && balanced(shares)
    });
    let rejoined = rejoined.await?;
    // Read through the thawed node, which must return the ring's data rather than its own stale state.
    let owned_keys = entries.of_partitions(had);
    let itself = cluster.fleet.members[FROZEN].address.map_or_else(Vec::new, |address| vec![address]);
    let found = entries::get(&cluster.http, &itself, &owned_keys).await;
    expect_all_correct(cluster, &found, owned_keys.len())?;
    cluster.log(&format!(
        "{name} thawed (SIGCONT): it detected its eviction and rejoined after {}; no data lost",
        format_elapsed(rejoined)
    ));
    Ok(())
}

/// Reads each key until it gets a response, whether a hit or a miss.
async fn wait_for_responses(
    cluster: &DemoCluster,
    nodes: &[std::net::SocketAddr],
    keys: &[&str],
) -> Result<(), CliError> {
    let requests = keys.iter().zip(nodes.iter().cycle()).map(|(key, node)| {
        let http = cluster.http.clone();
        async move {
            let begin = BootClock.now();
            loop {
                match entries::get_one(&http, *node, key).await {
                    Ok(_) => return Ok(()),
                    Err(reason) if BootClock.now().since(begin) > FAILOVER_TIMEOUT => {
                        return Err(format!("{key}: {reason}"));
                    }
                    Err(_) => sleep(RETRY_INTERVAL).await,
                }
            }
        }
    });
    let results: Vec<Result<(), String>> = futures::stream::iter(requests).buffer_unordered(keys.len()).collect().await;
    let unanswered = results.into_iter().find_map(Result::err);
    unanswered.map_or(Ok(()), |what| {
        Err(cluster.failed(&format!("no response within {FAILOVER_TIMEOUT:?} after kill -9: {what}")))
    })
}
