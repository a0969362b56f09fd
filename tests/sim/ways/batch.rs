//! Sends JSON batches through a node. Each command is checked like a single request, and must also take effect after
//! the batch's earlier commands on its key.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use nats_ring::http::front::CacheQueries;
use nats_ring::internals::rpc::Message;
use nats_ring::metrics::Metrics;
use nats_ring::node::Queries;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::{Way, local};
use crate::generator::{one_of, percent};
use crate::history::{Answered, Asked};
use crate::load::{self, PendingRequest, Wanted};
use crate::world::{Through, World};

const COMMANDS_MAX: usize = 6;
/// Percentage of commands that use the key of an earlier one.
const REPEATED_PERCENT: u32 = 40;

/// Batches do not use these, but their handler requires them.
static METRICS: LazyLock<Arc<Metrics>> = LazyLock::new(|| Arc::new(Metrics::new(&[])));

/// Generates the commands of a batch, all at one consistency level.
pub(crate) fn generate(rng: &mut SmallRng, world: &World) -> Vec<Wanted> {
    let level = load::pick_level(rng, world);
    let mut commands: Vec<Wanted> = Vec::new();

    for _ in 0..rng.random_range(1..=COMMANDS_MAX) {
        let repeats = !commands.is_empty() && percent(rng, REPEATED_PERCENT);
        let key = if repeats { one_of(rng, &commands).key } else { load::pick_key(rng, &world.scenario.load) };
        let is_json = true;
        let asked = load::pick_operation(rng, world, key, is_json);

        commands.push(Wanted { key, asked, level, padded_bytes: 0 });
    }

    commands
}

/// Sends a batch and checks its results.
pub(crate) async fn request(world: &World, client: usize, commands: &[Wanted], through: Through) {
    let pending: Vec<_> = commands.iter().map(|wanted| PendingRequest::begin(world, client, *wanted)).collect();
    let keys: Vec<_> =
        commands.iter().map(|wanted| (world.partition_of_key(wanted.key), world.keys[wanted.key].clone())).collect();
    let request_id = load::next_request_id(world);
    let body = encode(world, commands, request_id.as_deref());

    let call = send(&through, body, commands.len());
    let (results, effects) = local::observe(&through.service, Way::LocalBatch, &keys, call).await;
    assert_eq!(results.len(), commands.len(), "each command has a result");

    let mut latest_entries = BTreeMap::new();
    for (mut request, (answered, reason)) in pending.into_iter().zip(results) {
        let Wanted { key, asked, .. } = request.wanted;
        let partition = world.partition_of_key(key);
        effects.check_result(&through.service, partition, answered, request.is_firm(), request_id.is_some());

        if let Some((value, version)) = latest_entries.get(&key).copied() {
            request.began = world.witness.ask(|judge| judge.register.ordered_after(key, request.began, value, version));
        }

        if let (Asked::Set(value, _), Answered::Stored(version)) | (_, Answered::Found(value, version)) =
            (asked, answered)
        {
            latest_entries.insert(key, (value, version));
        }

        request.finish(world, "in a batch", ((answered, reason), None));
    }
}

fn encode(world: &World, commands: &[Wanted], request_id: Option<&str>) -> String {
    let commands: Vec<Value> = commands.iter().map(|wanted| encode_command(world, *wanted)).collect();
    let mut body = json!({ "commands": commands });

    if let Some(request_id) = request_id {
        body["request_id"] = request_id.into();
    }

    body.to_string()
}

fn encode_command(world: &World, wanted: Wanted) -> Value {
    let (operation, body) = load::json_request(world, wanted);
    let mut command: Value = serde_json::from_str(&body).expect("a JSON object");

    command["command"] = operation.into();
    command
}

/// Calls the handler of `<ring>.batch`. Returns the outcome of each of the `count` commands, with its reason.
async fn send(through: &Through, body: String, count: usize) -> Vec<(Answered, String)> {
    let queries = CacheQueries { cache: Arc::clone(&through.service.cache), metrics: Arc::clone(&METRICS) };
    let message = Message { payload: body.into(), ..Message::default() };
    let call = queries.answer_later(&through.ring, "batch", &message).expect("a node handles batches");

    let response = match through.gone.run_until_cancelled(call).await {
        Some(Ok(response)) => response,
        Some(Err(error)) => return vec![(Answered::Refused, error.message); count],
        None => return vec![(Answered::Unknown, "the node it went through stopped".to_owned()); count],
    };

    let response: Value = serde_json::from_slice(&response).expect("a JSON response");
    response["answers"].as_array().expect("a list of results").iter().map(load::read_json).collect()
}
