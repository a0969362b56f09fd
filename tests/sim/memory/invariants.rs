//! The checks of a run. Each error begins with the name of the invariant.

use std::collections::BTreeMap;

use nats_ring::PartitionId;

use super::load::{ENTRY_BYTES, Ledger, REQUEST_ID_BYTES};
use super::world::{Census, World};

pub(super) const NO_LOSS_WITH_ROOM: &str = "a planned move loses no entry if the new owner has room";
pub(super) const SAFE_MEANS_SAFE: &str = "a stop that is called safe loses no entry";
pub(super) const BALANCED: &str = "nodes of one size own equal shares";
pub(super) const MOST_REMAINS: &str = "a rolling restart keeps 80 % of what fits";
pub(super) const RESTART_KEEPS_ALL: &str = "a restart of the ring from its files loses no entry";
pub(super) const COMPLETE_TAKES_OVER: &str = "a crash loses no entry that a complete replica has";
pub(super) const NO_REPAIRS: &str = "eviction causes no repairs";

/// Replication logs may take this fraction (1/n) of a node's memory.
const LOG_DIVISOR: u64 = 8;

pub(super) type Verdict = Result<(), String>;

pub(super) fn ensure(holds: bool, invariant: &str, describe: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(format!("{invariant}: {}", describe())) }
}

pub(super) fn entries(census: &Census) -> u64 {
    census.values().map(|keys| keys.len() as u64).sum()
}

/// The entries of `before` that are neither in `after` nor deleted.
pub(super) fn lost(before: &Census, after: &Census, ledger: &Ledger) -> Census {
    let deleted = ledger.deleted.borrow();
    let mut lost = before.clone();

    for (partition, keys) in &mut lost {
        keys.retain(|key| !deleted.contains(key) && after.get(partition).is_none_or(|kept| !kept.contains(key)));
    }

    lost.retain(|_, keys| !keys.is_empty());
    lost
}

pub(super) fn none_lost(lost: &Census, before: &Census, invariant: &str) -> Verdict {
    ensure(lost.is_empty(), invariant, || {
        format!("{} of {} are lost, in partitions {:?}", entries(lost), entries(before), lost.keys())
    })
}

/// The entries for which one of `nodes` certainly has room.
fn room(world: &World, ledger: &Ledger, nodes: usize, memory_bytes: u64) -> u64 {
    // During moves, a node holds up to one more replica of each of its partitions.
    let holders = (usize::from(world.scenario.replicas) + 1).min(nodes);
    let request_ids = ledger.writes.get() * holders as u64 / nodes as u64;

    (memory_bytes - memory_bytes / LOG_DIVISOR).saturating_sub(request_ids * REQUEST_ID_BYTES) / ENTRY_BYTES
}

/// The part of `census` whose present owners had room for all that they owned of it. They also own the entries that only
/// an earlier owner had evicted. A node that received a partition may still have had those that it gave away later.
pub(super) async fn with_room_at_owner(
    world: &World,
    ledger: &Ledger,
    census: &Census,
    former_owners: &BTreeMap<PartitionId, String>,
) -> Census {
    let owners = world.owners().await;
    let has_moved = |partition: &PartitionId| former_owners.get(partition) != owners.get(partition);
    let has_received = |node: &String| owners.iter().any(|(partition, owner)| owner == node && has_moved(partition));

    let reappeared = lost(&world.census_at(&owners), census, ledger);
    let mut owned = BTreeMap::<&str, u64>::new();
    for (partition, keys) in census.iter().chain(&reappeared) {
        let former = former_owners.get(partition).filter(|former| has_moved(partition) && has_received(former));

        for owner in former.into_iter().chain([&owners[partition]]) {
            *owned.entry(owner).or_default() += keys.len() as u64;
        }
    }

    let nodes = world.nodes.borrow();
    let mut census = census.clone();
    let has_room = |owner: &str| owned[owner] <= room(world, ledger, nodes.len(), nodes[owner].memory_bytes);
    census.retain(|partition, _| has_room(&owners[partition]));

    census
}

/// Whether any node with this memory has room for an equal share among `nodes`, whichever partitions it gets.
pub(super) fn any_share_fits(world: &World, ledger: &Ledger, census: &Census, nodes: usize, memory_bytes: u64) -> bool {
    let mut sizes = Vec::from_iter(census.values().map(|keys| keys.len() as u64));
    sizes.sort_unstable();

    let share = usize::from(world.scenario.partitions).div_ceil(nodes);
    sizes.iter().rev().take(share).sum::<u64>() <= room(world, ledger, nodes, memory_bytes)
}

/// `slack` is the number of partitions that a node may own beyond an equal share.
pub(super) async fn is_balanced(world: &World, slack: usize) -> Verdict {
    let mut owned = BTreeMap::<String, usize>::new();
    for owner in world.owners().await.into_values() {
        *owned.entry(owner).or_default() += 1;
    }

    let share = usize::from(world.scenario.partitions).div_ceil(world.names().len());
    ensure(owned.values().all(|count| *count <= share + slack), BALANCED, || format!("{owned:?}"))
}

/// `memory_bytes` is the lowest memory of a node before or after the restart.
pub(super) fn most_remains(
    world: &World,
    before: &Census,
    after: &Census,
    ledger: &Ledger,
    memory_bytes: u64,
) -> Verdict {
    let nodes = world.names().len() as u64;

    // The rest of the memory holds request IDs and replication logs.
    let with_replicas = nodes * memory_bytes / u64::from(world.scenario.replicas).min(nodes) * 9 / 10 / ENTRY_BYTES;
    let while_one_is_down = (nodes - 1) * room(world, ledger, nodes as usize - 1, memory_bytes);

    let fitting = entries(before).min(with_replicas).min(while_one_is_down);
    let remaining = entries(after);

    // Deletes may come after the evictions, and nothing fills their room.
    let undeleted = entries(&lost(before, &Census::new(), ledger));
    let fitting = fitting * undeleted / entries(before).max(1);

    ensure(remaining * 100 >= fitting * 80, MOST_REMAINS, || format!("{remaining} remain where {fitting} fit"))
}

/// Checks every in-sync replica, because any of them may become the owner.
pub(super) fn holds_only_current_values(world: &World, ledger: &Ledger) -> Verdict {
    let placement = world.placement().ok_or("the ring settles: a replica is missing")?;

    for (number, (_, partition)) in world.keys.iter().enumerate() {
        for node in &placement[partition] {
            let is_current = world.value_on(node.as_str(), number).is_none_or(|value| ledger.allows(number, &value));
            ensure(is_current, "no replica holds a replaced or deleted value", || format!("key {number} on {node}"))?;
        }
    }

    Ok(())
}

pub(super) fn keeps_memory_limits(world: &World) -> Verdict {
    world.nodes.borrow().iter().try_for_each(|(name, node)| {
        let bytes = node.cache.stats().bytes;
        ensure(bytes <= node.memory_bytes, "a node keeps its memory limit", || format!("{name} holds {bytes} bytes"))
    })
}
