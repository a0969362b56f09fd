//! The workload: clients that read and write through nodes or as plain NATS clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use nats_ring::cache::{CacheClient, Limits, Selection, Version};
use nats_ring::internals::service::NOT_ENOUGH_REPLICAS;
use nats_ring::node::Ring;
use nats_ring::rpc::{CallError, Caller, Reply};
use nats_ring::service::ServiceError;
use nats_ring::types::{Consistency, ReadFrom};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use crate::availability::Promise;
use crate::bursts;
use crate::change_log::expires;
use crate::fault_counts::Kind;
use crate::generator::{Load, Scenario, one_of, percent};
use crate::history::{Answered, Asked, What, Witness};
use crate::invariants::Began;
use crate::values;
use crate::ways::{Way, batch, local};
use crate::world::{Through, World};

pub(crate) const LIMITS: Limits = Limits { max_value_bytes: values::LARGE_BYTES_MAX };
/// Response timeout of plain clients. Requests parked during a move must be answered within it.
const PLAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Percentage of calls through a node that are batches, in runs that have them.
const BATCH_PERCENT: u32 = 50;

/// A request to issue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) key: usize,
    pub(crate) asked: Asked,
    /// `None` uses the ring's consistency level.
    pub(crate) level: Option<Consistency>,
    /// The size of a large value, or zero. Plain clients use only small ones.
    pub(crate) padded_bytes: usize,
}

/// Request outcome counters and workload control flags.
#[derive(Default)]
pub(crate) struct Figures {
    pub(crate) ok: AtomicU64,
    pub(crate) unknown: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) stop: AtomicBool,
    next_value: AtomicU64,
    next_call: AtomicU64,
    /// Once [`EndpointCounters::must_succeed`] is set, the first failed request is recorded in `first_failure`.
    pub(crate) must_succeed: AtomicBool,
    pub(crate) first_failure: std::sync::Mutex<Option<String>>,
}

impl Figures {
    pub(crate) fn new(scenario: &Scenario) -> Self {
        // Longer values would change the chunks of full syncs, and with them the runs of recorded seeds.
        let first_value = if scenario.has_link_faults() { values::FIRST_TRACEABLE } else { 0 };
        Self { next_value: AtomicU64::new(first_value), ..Self::default() }
    }

    pub(crate) fn requests(&self) -> u64 {
        [&self.ok, &self.unknown, &self.refused].iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    fn count(&self, answered: Answered, must: bool, what: impl FnOnce() -> String) {
        let of = match answered {
            Answered::Unknown => &self.unknown,
            Answered::Refused | Answered::TooFew => &self.refused,
            _ => &self.ok,
        };

        of.fetch_add(1, Ordering::Relaxed);

        if must && matches!(answered, Answered::Unknown | Answered::Refused | Answered::TooFew) {
            self.first_failure.lock().expect("no panic under it").get_or_insert_with(what);
        }
    }
}

/// Runs one client until the workload is stopped.
pub(crate) async fn client(world: Arc<World>, number: usize, think: Duration) {
    let mut rng = SmallRng::seed_from_u64(world.scenario.seed ^ (number as u64 + 1).wrapping_mul(0x9e37_79b9));
    let plain = percent(&mut rng, world.scenario.load.plain_percent);
    let most = u64::try_from(think.as_millis()).unwrap_or(0) * 2;

    for count in (0..).take_while(|_| !world.figures.stop.load(Ordering::Relaxed)) {
        let pause = match world.scenario.has_bursts() {
            true => bursts::pause_before(count, world.witness.now(), think),
            false => Duration::from_millis(rng.random_range(0..=most)),
        };
        tokio::time::sleep(pause).await;

        if !plain
            && world.scenario.ways.contains(&Way::LocalBatch)
            && percent(&mut rng, BATCH_PERCENT)
            && let Some(through) = world.some_node(rng.random_range(0..1000))
        {
            let commands = batch::generate(&mut rng, &world);
            batch::request(&world, number, &commands, through).await;
            continue;
        }

        let key = pick_key(&mut rng, &world.scenario.load);
        let asked = pick_operation(&mut rng, &world, key, plain);
        let level = pick_level(&mut rng, &world);
        let who: usize = rng.random_range(0..1000);

        request(&world, number, Wanted { key, asked, level, padded_bytes: 0 }, if plain { None } else { Some(who) })
            .await;
    }
}

pub(crate) fn pick_key(rng: &mut SmallRng, load: &Load) -> usize {
    if percent(rng, load.hot_percent) { rng.random_range(0..load.keys.min(3)) } else { rng.random_range(0..load.keys) }
}

pub(crate) fn pick_operation(rng: &mut SmallRng, world: &World, key: usize, plain: bool) -> Asked {
    if percent(rng, world.scenario.load.write_percent) {
        // The plain response to a delete has no version to check.
        if !plain && percent(rng, 8) {
            return Asked::Delete;
        }

        let ends = !plain && expires(key);
        world.figures.next_write(ends.then(|| Duration::from_millis(rng.random_range(200..6000))))
    } else {
        Asked::Get
    }
}

pub(crate) fn pick_level(rng: &mut SmallRng, world: &World) -> Option<Consistency> {
    let named = world.scenario.copying.is_some_and(|copying| percent(rng, copying.named_percent));
    named.then(|| one_of(rng, &Consistency::ALL))
}

impl Figures {
    /// Returns a write with a unique value.
    pub(crate) fn next_write(&self, ttl: Option<Duration>) -> Asked {
        Asked::Set(self.next_value.fetch_add(1, Ordering::Relaxed) + 1, ttl)
    }
}

/// ID of the client that checks that owners respond, possibly while the workload is still running.
pub(crate) const PROBE: usize = usize::MAX;

/// Sends one request through a node, or as a plain client if `who` is `None`. Checks and returns the outcome.
pub(crate) async fn request(world: &World, client: usize, wanted: Wanted, who: Option<usize>) -> Answered {
    let through = who.map(|who| world.some_node(who));
    let pending = PendingRequest::begin(world, client, wanted);

    let ended = match through {
        None => plain(world, wanted).await,
        Some(None) => {
            tokio::time::sleep(Duration::from_millis(100)).await;
            ((Answered::Refused, "no node is there".to_owned()), None)
        }
        Some(Some(through)) => through_node(world, &pending, through).await,
    };

    let place = if who.is_some() { "through a node" } else { "as a plain client" };
    pending.finish(world, place, ended)
}

/// A request whose start the checker has recorded.
pub(crate) struct PendingRequest {
    client: usize,
    pub(crate) wanted: Wanted,
    pub(crate) began: Began,
    at: Duration,
    in_force: Consistency,
    must_succeed: bool,
}

impl PendingRequest {
    pub(crate) fn begin(world: &World, client: usize, wanted: Wanted) -> Self {
        let Wanted { key, asked, level, .. } = wanted;
        world.witness.note(None, || What::Asked { client, key, asked, level });

        let must_succeed = world.figures.must_succeed.load(Ordering::Relaxed);
        let at = world.witness.now();
        let in_force = level.unwrap_or_else(|| world.usual_level());
        let is_firm = in_force > Consistency::Eventual;
        let began = world.witness.ask(|judge| judge.register.began(key, asked, (is_firm, at)));

        Self { client, wanted, began, at, in_force, must_succeed }
    }

    /// Whether the response must reflect state that survives a takeover.
    pub(crate) fn is_firm(&self) -> bool {
        self.in_force > Consistency::Eventual
    }

    /// Checks and returns the outcome. `place` says how the request was sent.
    pub(crate) fn finish(self, world: &World, place: &str, ended: Ended) -> Answered {
        let Self { client, wanted, began, at, in_force, must_succeed } = self;
        let Wanted { key, asked, level, .. } = wanted;
        let ((answered, why), age) = ended;
        let witness: &Witness = &world.witness;

        witness.judge(|judge, now| match age {
            None => judge.register.ended(key, asked, began, (answered, now)),
            Some(age) => judge.register.ended_at_copy(key, began, (answered, now, age)),
        });

        if let Asked::Set(value, _) = asked {
            witness.ask(|judge| judge.deadlines.caller_returned(value, at));
        }

        if age.is_some() {
            world.fire(if world.has_near_caches() { Kind::ReadNear } else { Kind::ReadFromCopy });
        }

        let place_of = world.partition_of_key(key);

        if answered == Answered::TooFew {
            world.fire(Kind::TooFewCopies);
            witness.judge(|judge, _| judge.sizes.refused(place_of, level.unwrap_or_else(|| world.asked_level()), at));
        }

        if world.scenario.copying.is_some() && matches!(answered, Answered::Stored(_) | Answered::Deleted(_)) {
            world.fire(match in_force {
                Consistency::Eventual => Kind::WriteEventual,
                Consistency::Quorum => Kind::WriteQuorum,
                Consistency::Strong => Kind::WriteStrong,
            });
        }

        // `quorum` and `strong` need not succeed while there are too few replicas.
        let at_most = level.unwrap_or_else(|| world.asked_level());

        // A `TooFew` rejection was already checked above.
        let excused = answered == Answered::TooFew || witness.ask(|j| j.sizes.was_small(place_of, at_most, at));
        let must = must_succeed && !(at_most > Consistency::Eventual && excused);

        world.figures.count(answered, must, || format!("{asked:?} of key {key} {place} at {at:?}: {answered:?} {why}"));
        witness.note(None, || What::Answered { client, key, answered, why });
        answered
    }
}

/// A caller without request IDs: unanswered requests are not retried and end with an unknown outcome.
struct Nameless(Ring);

#[async_trait]
impl Caller for Nameless {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        Caller::call(&self.0, key, operation, payload, timeout).await
    }
}

/// Whether entries are tagged with their key and invalidated instead of deleted. Excludes seeds recorded as evidence
/// elsewhere, whose runs would change.
fn invalidates(world: &World) -> bool {
    let seed = world.scenario.seed;
    seed >= 500 && matches!(seed % 9, 3 | 4 | 8) && !world.scenario.load.nameless
}

/// A request's outcome and reason, plus its maximum staleness if a replica responded.
pub(crate) type Ended = ((Answered, String), Option<Duration>);

/// A caller's own request ID, for every third call of the runs that select ways.
pub(crate) fn next_request_id(world: &World) -> Option<String> {
    let call = world.figures.next_call.fetch_add(1, Ordering::Relaxed);
    let has_id = !world.scenario.ways.is_empty() && call.is_multiple_of(3);

    has_id.then(|| format!("call-{call}"))
}

/// Sends a request through a node, which may execute it as a local command if the run has those.
async fn through_node(world: &World, pending: &PendingRequest, through: Through) -> Ended {
    let Wanted { key, asked, .. } = pending.wanted;
    let partition = world.partition_of_key(key);
    let key = world.keys[key].clone();
    let service = &*through.service;

    let request_id = next_request_id(world);
    let has_request_id = request_id.is_some();
    let call = native(world, pending.client, pending.wanted, request_id, &through);

    // A delete is observed by the entry that it removes.
    let removes_entry = || !invalidates(world) && service.cache.local_entry(partition, &key).is_some();
    if !world.scenario.ways.contains(&Way::LocalCommand) || (asked == Asked::Delete && !removes_entry()) {
        return call.await;
    }

    let (ended, effects) = local::observe(service, Way::LocalCommand, &[(partition, key)], Box::pin(call)).await;
    let ((answered, _), _) = &ended;
    effects.check_result(service, partition, *answered, pending.is_firm(), has_request_id);

    ended
}

/// Calls the library on a node. The caller shares that node's crashes and pauses.
async fn native(world: &World, client: usize, wanted: Wanted, request_id: Option<String>, through: &Through) -> Ended {
    let Wanted { key, asked, level, padded_bytes } = wanted;
    let caller: Arc<dyn Caller> = match world.scenario.load.nameless {
        true => Arc::new(Nameless(through.ring.clone())),
        false => Arc::new(through.ring.clone()),
    };
    let cache = CacheClient::new(caller, LIMITS);
    let cache = match level {
        Some(level) => cache.with_consistency(level),
        None => cache,
    };
    let cache = match request_id {
        Some(request_id) => cache.with_request_id(request_id),
        None => cache,
    };

    let partition = world.partition_of_key(key);
    let key = world.keys[key].clone();
    let tag = String::from_utf8_lossy(&key).into_owned();
    let cache = if invalidates(world) { cache.with_tags([&tag[..]]).expect("a key of digits") } else { cache };
    let near = through.near.clone().map(|near| level.map_or(near.clone(), |level| near.with_consistency(level)));
    let others_answer = client != PROBE && (near.is_some() || world.copies_answer());
    let from = ReadFrom::ALL[world.figures.requests() as usize % ReadFrom::ALL.len()];
    let mut age = None;
    let call = async {
        match asked {
            Asked::Set(value, ttl) => {
                let stored = cache.set(key, values::encode(value, padded_bytes), ttl).await?;
                Ok(Answered::Stored(stored.version))
            }
            // Reads after the workload has stopped must go to the owner, to check that it responds.
            Asked::Get if others_answer && !world.figures.stop.load(Ordering::Relaxed) => {
                let (reply, of_other) = near.unwrap_or_else(|| cache.with_reads_from(from)).read(key).await?;

                // Several events can share one simulated instant, and the response may predate them.
                age = of_other.map(|age| age + Duration::from_nanos(1));
                Ok(match reply.found {
                    Some(entry) => Answered::Found(values::decode(&entry.value), entry.version),
                    None => Answered::Missing,
                })
            }
            Asked::Get => Ok(match cache.get(key).await?.found {
                Some(entry) => Answered::Found(values::decode(&entry.value), entry.version),
                None => Answered::Missing,
            }),
            Asked::Delete if invalidates(world) => {
                Ok(Answered::Deleted(cache.invalidate_in(partition, &Selection::Tag(tag)).await?))
            }
            Asked::Delete => Ok(match cache.delete(key).await? {
                deleted if deleted.existed => Answered::Deleted(deleted.version),
                _ => Answered::Missing,
            }),
        }
    };
    world.witness.ask(|judge| judge.requested(partition, through.ring.name(), padded_bytes));
    let promise = Promise::of_request(world, wanted, through.ring.name());
    let result = through.gone.run_until_cancelled(call).await;
    if let Some(Err(error)) = &result {
        promise.check_failure(world, error);
    }

    let ended = match result {
        Some(Ok(answered)) => (answered, String::new()),
        Some(Err(error)) => (failed(&error), error.to_string()),
        None => (Answered::Unknown, "the node it went through stopped".to_owned()),
    };
    (ended, age)
}

fn failed(error: &CallError) -> Answered {
    match error {
        CallError::Service(ServiceError { code, .. }) => refusal(code),
        CallError::Unknown { .. } => Answered::Unknown,
        _ => Answered::Refused,
    }
}

/// Maps an error code to an outcome.
fn refusal(code: &str) -> Answered {
    match code {
        NOT_ENOUGH_REPLICAS => Answered::TooFew,
        "unknown" => Answered::Unknown,
        _ => Answered::Refused,
    }
}

/// The operation and body of a request in JSON.
pub(crate) fn json_request(world: &World, wanted: Wanted) -> (&'static str, String) {
    let Wanted { key, asked, level, .. } = wanted;
    let level = level.map_or(String::new(), |level| format!(r#","consistency":"{level}""#));
    let key = String::from_utf8_lossy(&world.keys[key]).into_owned();

    match asked {
        Asked::Set(value, _) => {
            let tags = if invalidates(world) { format!(r#","tags":["{key}"]"#) } else { String::new() };
            ("set", format!(r#"{{"key":"{key}","value":{value}{tags}{level}}}"#))
        }
        Asked::Get | Asked::Delete => ("get", format!(r#"{{"key":"{key}"{level}}}"#)),
    }
}

async fn plain(world: &World, wanted: Wanted) -> Ended {
    let (operation, body) = json_request(world, wanted);
    let key = String::from_utf8_lossy(&world.keys[wanted.key]);

    // Odd partitions are addressed on their own subject, as a client that knows the hash would do.
    let operation = match world.partition_of(&key) {
        partition if partition.get() % 2 == 1 => format!("p.{partition}.{operation}"),
        _ => operation.to_owned(),
    };

    let asking = tokio::time::timeout(PLAIN_TIMEOUT, world.ring.plain_message(&operation, body));
    let message = match asking.await {
        Ok(Ok(message)) => message,
        Ok(Err(nats_ring::rpc::RequestError::NoResponders(reason))) => return ((Answered::Refused, reason), None),
        Ok(Err(error)) => return ((Answered::Unknown, error.to_string()), None),
        Err(_) => return ((Answered::Unknown, "no answer".to_owned()), None),
    };

    let stale = message.headers.iter().find(|(name, _)| name == "Nats-Ring-Stale");
    let age = stale.and_then(|(_, seconds)| seconds.parse().ok()).map(Duration::from_secs_f64);
    (read_plain(&message.payload), age)
}

fn read_plain(text: &[u8]) -> (Answered, String) {
    let Ok(json) = serde_json::from_slice::<Value>(text) else {
        return (Answered::Unknown, format!("an answer that is no JSON: {}", String::from_utf8_lossy(text)));
    };

    read_json(&json)
}

/// The outcome and reason in the JSON response to one command.
pub(crate) fn read_json(json: &Value) -> (Answered, String) {
    let version = || json["version"].as_str().and_then(|version| version.parse::<Version>().ok());

    if let Some(code) = json["error"]["code"].as_str() {
        return (refusal(code), json["error"]["message"].to_string());
    }

    let answered = match (json["found"].as_bool(), json["success"].as_bool(), version()) {
        (Some(true), _, Some(version)) => Answered::Found(json["value"].as_u64().unwrap_or(0), version),
        (Some(false), _, _) => Answered::Missing,
        (_, Some(true), Some(version)) => Answered::Stored(version),
        _ => return (Answered::Unknown, format!("an answer that is not understood: {json}")),
    };

    (answered, String::new())
}
