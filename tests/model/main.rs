//! The model-based test of the cache: random programs run on a simulated ring with a real database, and a reference
//! model checks every response, the final contents, the tables and the events. See `docs/internals/testing.md`.
//!
//! - `MODEL_SEEDS=a..b` replaces the seeds of the short run. A range of one seed prints its history.
//! - `MODEL_WITHOUT=crashes,sliding` keeps these features out of all seeds.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod campaign;
mod checks;
mod database;
mod events;
mod front;
mod history;
mod linearize;
mod planted;
#[allow(dead_code, unreachable_pub)]
#[path = "../common/ports.rs"]
mod ports;
#[allow(clippy::disallowed_methods)] // It waits for a real server, in real time.
#[path = "../common/postgres.rs"]
mod postgres;
mod program;
mod reference;
mod request;
mod run;
mod scenario;
#[allow(unreachable_pub)]
#[path = "../common/skip.rs"]
mod skip;
mod watcher;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use nats_ring::Service;
use nats_ring::cache::{CacheConfig, CacheService};
use nats_ring::internals::types::ManualClock;

use campaign::campaign;
use database::Engine;
use front::Front;
use request::{COMMANDS, Request};
use scenario::{Feature, Scenario};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn chosen_seeds() -> Option<Range<u64>> {
    let text = variable("MODEL_SEEDS")?;
    let (start, end) = text.split_once("..").expect("MODEL_SEEDS must be a range such as 1..100");
    Some(start.parse().unwrap()..end.parse().unwrap())
}

fn excluded_features() -> Vec<Feature> {
    variable("MODEL_WITHOUT").iter().flat_map(|names| names.split(',')).map(Feature::named).collect()
}

#[test]
fn cache_on_sqlite_agrees_with_the_model() {
    let seeds = chosen_seeds();
    let without = excluded_features();
    let tally = campaign(seeds.clone().unwrap_or(1..121), &without, Engine::Sqlite);

    tally.assert_clean();

    if seeds.is_none() && without.is_empty() {
        for (command, _) in COMMANDS {
            let fronts = Front::SINGLE.into_iter().chain([Front::HttpBatch, Front::NatsBatch]);
            for front in fronts.filter(|front| front.supports(&Request::storing(command, "", 1.into()))) {
                assert!(tally.covered.contains(&(command, front)), "{command:?} never succeeded through {front:?}");
            }
        }
    }
}

#[test]
fn cache_on_postgres_agrees_with_the_model() {
    let server = postgres::PostgresServer::start();
    campaign(chosen_seeds().unwrap_or(1..13), &excluded_features(), Engine::Postgres(&server)).assert_clean();
}

#[test]
fn model_knows_every_command_of_the_command_table() {
    let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: 1024, node: "node".parse().unwrap() };
    let service = CacheService::new(config, Arc::new(ManualClock::default()));
    let table: BTreeSet<_> = service.operations().into_iter().map(|name| (name, service.only_reads(name))).collect();
    assert_eq!(table, COMMANDS.map(|(command, name)| (name, command.is_read_only())).into());
}

#[test]
fn a_seed_always_produces_the_same_history() {
    for seed in chosen_seeds().unwrap_or(1..9) {
        let history = || run::run(&Scenario::draw(seed, &excluded_features()), Engine::Sqlite).to_string();
        assert!(history() == history(), "seed {seed}");
    }
}
