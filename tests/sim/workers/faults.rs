//! The faults of a ring of workers. Each ends by itself.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use nats_ring::testing::{BusFaults, Link, LinkShape};
use nats_ring::types::Factor;

use super::{KEYS, LEASE, Storage, Verdict, WorkerRing, Workload};

const NODES_MIN: usize = 3;
const NODES_MAX: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Crash,
    /// A crash after the node's last changes have reached no replica.
    CrashUnheard,
    CrashOnSlowLink,
    /// A crash while most messages are lost or repeated.
    CrashOnBadNetwork,
    CrashWhileDraining,
    Freeze,
    Cut(Link),
    Join,
    Drain,
    JetStreamOutage,
    NatsOutage,
    MetadataLoss,
    KillAll,
    /// Like `KillAll`, and the logs lose whatever was not synced.
    PowerFailure,
    DrainAll,
}

/// In these, a node loses its data only while other replicas have it. A fault that is listed several times is
/// more likely.
pub(crate) const LOSSLESS: [Fault; 16] = [
    Fault::Crash,
    Fault::CrashUnheard,
    Fault::CrashUnheard,
    Fault::CrashUnheard,
    Fault::CrashOnSlowLink,
    Fault::CrashWhileDraining,
    Fault::Freeze,
    Fault::Cut(Link::Down),
    Fault::Cut(Link::Silent),
    Fault::Cut(Link::Mute),
    Fault::Cut(Link::Deaf),
    Fault::Join,
    Fault::Drain,
    Fault::JetStreamOutage,
    Fault::NatsOutage,
    Fault::MetadataLoss,
];
/// These lose any state that is not in a data directory.
pub(crate) const RESTARTS: [Fault; 3] = [Fault::KillAll, Fault::KillAll, Fault::DrainAll];

/// Injects a random fault, half of the time on an unreliable network, and waits until the ring has recovered.
pub(crate) async fn inject_one(world: &WorkerRing<impl Workload>, choices: &[Fault]) -> Verdict {
    let fault = world.choose(choices).unwrap();
    let network = if world.rng.hits(0.5) { unreliable_network(world) } else { BusFaults::default() };

    world.ring.set_bus_faults(network);
    world.wait_up_to(LEASE).await;

    let victim = choose_victim(world);
    let description = format!("{:?}: {fault:?} of {victim} with {network:?}", world.ring.clock().now());
    world.workload.record_fault(fault, description);

    inject(world, fault, &victim).await?;
    world.wait_up_to(LEASE).await;

    world.ring.set_bus_faults(BusFaults::default());
    world.settle().await?;
    world.regain_redundancy().await
}

/// Injects any fault that the ring's storage and replicas must survive.
pub(crate) async fn inject_survivable(ring: &WorkerRing<impl Workload>) -> Verdict {
    match ring.storage {
        _ if ring.workload.replicas() == Factor::new(1).ok() => {
            inject_one(ring, &[Fault::PowerFailure, Fault::PowerFailure, Fault::Drain]).await
        }
        _ if ring.rng.hits(0.3) => inject_one(ring, &[Fault::CrashOnBadNetwork]).await,
        Storage::Memory => inject_one(ring, &LOSSLESS).await,
        _ if ring.rng.hits(0.3) => inject_one(ring, &[Fault::PowerFailure]).await,
        _ => inject_one(ring, &[&LOSSLESS[..], &RESTARTS].concat()).await,
    }
}

pub(crate) fn unreliable_network(world: &WorkerRing<impl Workload>) -> BusFaults {
    BusFaults {
        delay: Duration::from_millis(world.rng.up_to(60)),
        loss: world.rng.up_to(8) as f64 / 100.0,
        duplicate: world.rng.up_to(8) as f64 / 100.0,
        ..BusFaults::default()
    }
}

/// Usually an owner.
fn choose_victim(world: &WorkerRing<impl Workload>) -> String {
    let names = world.names();
    let owner = world.ring.node(&names[0]).node_for(world.choose(&KEYS).unwrap());

    match owner {
        Some(owner) if world.rng.hits(0.75) => owner.node.to_string(),
        _ => world.choose(&names).unwrap(),
    }
}

async fn inject(world: &WorkerRing<impl Workload>, fault: Fault, victim: &str) -> Verdict {
    let ring = &world.ring;

    match fault {
        Fault::Crash => crash_and_replace(world, victim).await,
        Fault::CrashUnheard => crash_unheard(world, victim).await,
        Fault::CrashOnSlowLink => {
            let latency = Duration::from_millis(world.rng.up_to(400));
            let shape = LinkShape::default().latency(latency).bandwidth(100_000);

            ring.set_link_shape(victim, shape, shape);
            world.wait_up_to(LEASE * 3).await;
            crash_and_replace(world, victim).await;
        }
        Fault::CrashOnBadNetwork => {
            ring.set_bus_faults(BusFaults { loss: 0.4, duplicate: 0.9, ..unreliable_network(world) });
            ring.advance(LEASE / 3).await;
            world.crash(victim).await;

            ring.set_bus_faults(BusFaults::default());
            replace(world, victim).await;
        }
        Fault::CrashWhileDraining => {
            ring.node(victim).drain();
            world.wait_up_to(Duration::from_millis(60)).await;
            crash_and_replace(world, victim).await;
        }
        Fault::Freeze => {
            ring.pause(victim);
            world.wait_up_to(LEASE * 3).await;
            ring.resume(victim);
        }
        Fault::Cut(link) => {
            ring.set_link(victim, link);
            world.wait_up_to(LEASE * 3).await;
            ring.heal(victim);
        }
        Fault::Join if world.names().len() < NODES_MAX => _ = world.join().await,
        Fault::Join | Fault::Drain => {
            world.drain(victim).await?;
            replace(world, victim).await;
        }
        Fault::JetStreamOutage => {
            ring.set_jetstream_silent(true);
            world.is_stream_silent.set(true);
            world.wait_up_to(LEASE * 4).await;

            ring.set_jetstream_silent(false);
            world.is_stream_silent.set(false);
        }
        Fault::NatsOutage => {
            ring.set_nats_outage(Link::Down);
            world.wait_up_to(LEASE * 3).await;
            ring.set_nats_outage(Link::Up);
        }
        Fault::MetadataLoss => {
            ring.recreate_store();
            ring.advance(LEASE * 2).await;
        }
        Fault::KillAll | Fault::PowerFailure => {
            let names = world.names();
            join_all(names.iter().map(|name| world.crash(name))).await;

            if fault == Fault::PowerFailure {
                lose_unsynced_data(world.data_dir.path());
            }

            restart(world, &names).await;
        }
        Fault::DrainAll => {
            let names = world.names();
            try_join_all(names.iter().map(|name| world.drain(name))).await?;
            restart(world, &names).await;
        }
    }

    Ok(())
}

fn lose_unsynced_data(folder: &Path) {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());

    for lock_file in paths.filter(|path| path.extension().is_some_and(|extension| extension == "lock")) {
        cut_log_to_synced_position(&lock_file);
    }
}

/// A node's lock file records that position, after a checksum.
pub(crate) fn cut_log_to_synced_position(lock_file: &Path) {
    let stamp = fs::read(lock_file).unwrap();

    // A node that has only just started has recorded nothing.
    if stamp.is_empty() {
        return;
    }

    let (_incarnation, _heartbeat, synced): (uuid::Uuid, u64, Option<(u64, u64)>) =
        postcard::from_bytes(&stamp[8..]).unwrap();
    let Some((number, bytes)) = synced else { return };

    // A node that has drained has no log.
    if let Ok(log) = File::options().write(true).open(lock_file.with_extension(format!("{number}.log"))) {
        log.set_len(bytes).unwrap();
    }
}

async fn crash_unheard(world: &WorkerRing<impl Workload>, victim: &str) {
    let mut others = world.names();
    others.retain(|name| name != victim);

    others.iter().for_each(|name| world.ring.set_data_link(name, Link::Deaf));
    world.ring.advance(LEASE / 8).await;
    world.wait_up_to(LEASE / 8).await;
    world.crash(victim).await;

    others.iter().for_each(|name| world.ring.set_data_link(name, Link::Up));
    replace(world, victim).await;
}

async fn crash_and_replace(world: &WorkerRing<impl Workload>, victim: &str) {
    world.crash(victim).await;
    replace(world, victim).await;
}

/// Restarts a node that has ended, starts another, or leaves it at that if enough remain.
async fn replace(world: &WorkerRing<impl Workload>, name: &str) {
    world.wait_up_to(LEASE * 2).await;

    if world.rng.hits(0.5) {
        world.start(name).await;
    } else if world.names().len() < NODES_MIN {
        world.join().await;
    }
}

/// Starts the nodes in a random order.
async fn restart(world: &WorkerRing<impl Workload>, names: &[String]) {
    let start = async |name: &String| {
        world.wait_up_to(LEASE * 2).await;
        world.start(name).await;
    };

    join_all(names.iter().map(start)).await;
}
