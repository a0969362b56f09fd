//! Every record, message and snapshot of a release is read by today's code, and means what it meant.
//!
//! In: that release's golden lines, `<kind> <name> <text or bytes>`; what it had to refuse is not looked at. Today's own lines
//! are held by `tests/processes/formats.rs` and `src/cache/tests/formats.rs`.
#![allow(clippy::unwrap_used)]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use nats_ring::async_trait;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Condition, ContentType, Limits, NewEntry};
use nats_ring::internals::coord::{Key, Record};
use nats_ring::internals::rpc::envelope::{
    CallHead, ChunkHead, EnvelopeError, FarewellHead, OfferHead, ReplyHead, Verdict, open,
};
use nats_ring::internals::service::{Gate, Validity};
use nats_ring::internals::types::ManualClock;
use nats_ring::rpc::{CallError, Caller, Reply};
use nats_ring::service::{Form, Grant, Request, Service};
use nats_ring::types::{Clock, Epoch, FencingToken, Generation, Incarnation, NodeName, PartitionId, Time, Version};
use serde::de::DeserializeOwned;
use serde_json::Value;
use uuid::Uuid;

const RECORDS: &str = include_str!("7d474df/formats/records.txt");
const MESSAGES: &str = include_str!("7d474df/formats/messages.txt");
const CACHE: &str = include_str!("7d474df/formats/cache.txt");
const CACHE_OF_0_3: &str = include_str!("cc91e76/formats/cache.txt");
const CACHE_OF_0_4: &str = include_str!("b0e0416/formats/cache.txt");
const STATE_EXPORT_OF_0_6: &str = include_str!("ce2247e/formats/export-1-state.jsonl");
const STATE_OF_0_8: &str = include_str!("5defc7d/formats/state.txt");

/// What the release wrote, or read from the one before: kind, name and text.
fn lines(file: &str) -> Vec<(&str, &str, &str)> {
    let lines = file.lines().filter(|line| !line.starts_with('#') && !line.starts_with("refused "));
    lines
        .map(|line| line.split_once(' ').unwrap())
        .map(|(kind, rest)| {
            let (name, text) = rest.split_once(' ').unwrap();
            (kind, name, text)
        })
        .collect()
}

fn unhex(text: &str) -> Bytes {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// Whether all that is in the one is in the other; that may have more.
fn lost(before: &Value, now: &Value) -> Option<String> {
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => before.iter().find_map(|(name, value)| match now.get(name) {
            Some(now) => lost(value, now).map(|what| format!("{name}: {what}")),
            None => Some(format!("{name} is gone")),
        }),
        (Value::Array(before), Value::Array(now)) if before.len() == now.len() => {
            before.iter().zip(now).find_map(|(before, now)| lost(before, now))
        }
        _ => (before != now).then(|| format!("{before} became {now}")),
    }
}

#[test]
fn every_record_that_a_release_stored_is_read_and_written_again_with_all_that_it_says() {
    for (kind, key, text) in lines(RECORDS) {
        let record = Record::decode(&Key::parse(key).unwrap(), text.as_bytes());
        let record = record.unwrap_or_else(|error| panic!("{kind} {key}: {error}"));
        assert!(!matches!(record, Record::Config(Err(_))), "{kind} {key}: {record:?}");
        // Of `next` and `before` the release itself did not keep everything.
        if !matches!(kind, "next" | "before") {
            let (before, now) =
                (serde_json::from_str(text).unwrap(), serde_json::from_slice(&record.encode()).unwrap());
            assert_eq!(lost(&before, &now), None, "{kind} {key}");
        }
    }
}

fn head<T: DeserializeOwned>(bytes: &Bytes) -> T {
    let (head, payload) = open::<T>(bytes).unwrap_or_else(|error: EnvelopeError| panic!("{error}"));
    assert_eq!(&payload[..], b"payload");
    head
}

#[test]
fn every_message_that_a_release_sent_is_read_and_says_what_it_said() {
    let (partition, epoch) = (PartitionId::new(7), Epoch::new(300));
    let kinds = lines(MESSAGES);
    assert!(kinds.len() >= 22, "{}", kinds.len());
    for (kind, name, text) in kinds {
        let bytes = unhex(text);
        match name {
            "call" | "call.once" => {
                let call: CallHead = head(&bytes);
                assert_eq!((call.partition, call.epoch, call.hops, call.plain), (partition, epoch, 1, true));
                assert_eq!((call.remaining_ms, &call.operation[..], &call.key[..]), (2000, "get", &b"user:1"[..]));
                assert_eq!(call.trace.unwrap().len(), 55);
                let age = (name == "call.once").then_some(1500);
                assert_eq!(call.once.map(|once| once.age_ms), age, "{kind} {name}");
            }
            "reply.ok" => assert!(matches!(head(&bytes), ReplyHead::Ok { epoch: at, .. } if at == epoch)),
            "reply.service" => {
                assert!(matches!(head(&bytes), ReplyHead::Service(error) if error.code == "bad_request"))
            }
            "reply.not_executed" => assert!(matches!(head(&bytes), ReplyHead::NotExecuted(why) if why == "moving")),
            "reply.overloaded" => assert!(matches!(head(&bytes), ReplyHead::Overloaded(why) if why == "2048")),
            "reply.unknown" => assert!(matches!(head(&bytes), ReplyHead::Unknown(why) if why == "lease lost")),
            "chunk" => {
                let chunk: ChunkHead = head(&bytes);
                assert_eq!((chunk.partition, chunk.epoch, chunk.stream), (partition, epoch, u64::MAX));
                assert_eq!((chunk.sequence, chunk.checksum), (2, 99));
            }
            "offer" => {
                let offer: OfferHead = head(&bytes);
                assert_eq!((offer.partition, offer.epoch, offer.revision.0, offer.chunks), (partition, epoch, 1000, 3));
                assert_eq!((offer.from.node.as_str(), offer.age_ms), ("node-1", 15));
            }
            "farewell" => {
                let farewell: FarewellHead = head(&bytes);
                assert_eq!(farewell.epochs, [(partition, epoch), (PartitionId::new(8), Epoch::ZERO)]);
            }
            "verdict" => assert_eq!(head::<Verdict>(&bytes), Err("full".to_owned())),
            other => panic!("{other} is not looked at"),
        }
    }
}

fn grant(clock: &Arc<ManualClock>, epoch: u64) -> Grant {
    let gate = Gate::closed(clock.clone());
    gate.open_until(Time::from_nanos(u64::MAX));
    let incarnation = Incarnation { start: 1, id: Uuid::from_u128(2) };
    let (ring, generation) = (Uuid::from_u128(1), Generation::new(1));
    let token = FencingToken { ring, generation, epoch: Epoch::new(epoch), incarnation };
    Grant::new(PartitionId::new(0), token, Validity::new(gate))
}

/// An owner that answers with the bytes given, or, without any, with those of today's cache.
struct Owner {
    cache: CacheService,
    grant: Grant,
    answer: Mutex<Option<Bytes>>,
}

impl Owner {
    /// A cache that took over what the release handed on.
    async fn new(kind: &str) -> Arc<Self> {
        let clock = Arc::new(ManualClock::default());
        let config =
            CacheConfig { memory_bytes: 1 << 20, max_value_bytes: 1024, node: NodeName::new("node-1").unwrap() };
        let (cache, grant) = (CacheService::new(config, clock.clone() as Arc<dyn Clock>), grant(&clock, 2));
        let chunks = lines(CACHE).into_iter().filter(|(of, name, _)| (*of, *name) == (kind, "snapshot"));
        cache.restore(&grant, chunks.map(|(_, _, text)| unhex(text)).collect(), Duration::ZERO).await.unwrap();
        cache.on_own(std::slice::from_ref(&grant)).await.unwrap();
        Arc::new(Self { cache, grant, answer: Mutex::default() })
    }

    fn answers(&self, name: &str) {
        let (_, _, text) = lines(CACHE).into_iter().find(|(_, found, _)| *found == name).unwrap();
        *self.answer.lock().unwrap() = Some(unhex(text));
    }

    async fn execute(&self, operation: &str, payload: Bytes) -> Result<Bytes, CallError> {
        let (operation, key, remaining) = (operation.to_owned(), "user:1".into(), Duration::from_secs(1));
        let request = Request { operation, key, payload, form: Form::Native, remaining, once: None };
        Ok(self.cache.handle(&self.grant, request).await?)
    }
}

#[async_trait]
impl Caller for Owner {
    async fn call(&self, _: Bytes, operation: &str, payload: Bytes, _: Duration) -> Result<Reply, CallError> {
        let told = self.answer.lock().unwrap().take();
        let payload = match told {
            Some(answer) => answer,
            None => self.execute(operation, payload).await?,
        };
        let (partition, node, epoch) = (PartitionId::new(0), NodeName::new("node-1").unwrap(), Epoch::new(2));
        Ok(Reply { partition, node, epoch, payload })
    }
}

const LIMITS: Limits = Limits { max_value_bytes: 1024 };

#[tokio::test]
async fn what_a_release_handed_over_is_there_with_its_version_age_and_end() {
    for kind in ["today", "before"] {
        let cache = CacheClient::new(Owner::new(kind).await, LIMITS);
        let found = cache.get("user:1".into()).await.unwrap().found.unwrap();
        assert_eq!((&found.value[..], found.content_type.as_str()), (&b"x"[..], "text/plain"), "{kind}");
        assert_eq!(found.version, Version { epoch: Epoch::new(1), sequence: 1 });
        assert_eq!((found.age.as_millis(), found.remaining_ttl.unwrap().as_millis()), (300, 1200));
    }
}

/// Whether the operation does something here is its condition's to say: version 4.17 is asked for, 1.1 is there.
#[tokio::test]
async fn every_request_of_a_releases_cache_is_understood() {
    let requests = lines(CACHE).into_iter().filter(|(_, name, _)| *name != "snapshot" && !name.starts_with("answer."));
    let mut outcomes = Vec::new();
    for (_, name, text) in requests {
        let outcome = match Owner::new("today").await.execute(name, unhex(text)).await {
            Ok(_) => "ok".to_owned(),
            Err(error) => error.code().to_owned(),
        };
        outcomes.push(format!("{name} {outcome}"));
    }
    let failed = "precondition_failed";
    let expected = [
        "get ok".to_owned(),
        format!("set {failed}"),
        format!("delete {failed}"),
        format!("touch {failed}"),
        "persist ok".to_owned(),
        "inspect ok".to_owned(),
        // Of a text.
        "incr bad_request".to_owned(),
        "get-or-set ok".to_owned(),
    ];
    assert_eq!(outcomes, expected);
}

#[tokio::test]
async fn every_answer_of_a_releases_cache_is_understood() {
    let owner = Owner::new("today").await;
    let cache = CacheClient::new(owner.clone(), LIMITS);
    let (key, second) = (|| Bytes::from("user:1"), Duration::from_secs(1));
    let version = Version { epoch: Epoch::new(4), sequence: 17 };
    owner.answers("answer.got");
    let found = cache.get(key()).await.unwrap().found.unwrap();
    assert_eq!((&found.value[..], found.version, found.age.as_millis()), (&b"x"[..], version, 300));
    owner.answers("answer.none");
    assert!(cache.get(key()).await.unwrap().found.is_none());
    owner.answers("answer.stored");
    let entry = NewEntry { value: "1".into(), content_type: ContentType::default(), ttl: None };
    let stored = cache.put(key(), entry, Condition::NONE).await.unwrap();
    assert_eq!((stored.version, stored.created), (version, true));
    owner.answers("answer.deleted");
    let deleted = cache.delete(key()).await.unwrap();
    assert_eq!((deleted.version, deleted.existed), (version, true));
    owner.answers("answer.changed");
    assert_eq!(cache.touch(key(), second, Condition::NONE).await.unwrap().version, Some(version));
    owner.answers("answer.inspected");
    assert_eq!(cache.inspect(key()).await.unwrap().found.unwrap().version, version);
    owner.answers("answer.incremented");
    assert_eq!(cache.increment(key(), -3, None).await.unwrap().value, -3);
}

/// The unit tests check what each current line means, so it is enough that the release's lines are still among them.
#[test]
fn every_golden_line_of_the_cache_of_later_releases_is_still_tested() {
    let current = lines(include_str!("../vectors/formats/cache.txt"));
    for (_, name, text) in [CACHE_OF_0_3, CACHE_OF_0_4].into_iter().flat_map(lines) {
        assert!(current.iter().any(|line| (line.1, line.2) == (name, text)), "{name} {text}");
    }
}

/// The other golden lines of 0.8 are those of earlier releases.
#[test]
fn every_golden_line_of_the_state_of_0_8_is_still_tested() {
    let current = lines(include_str!("../vectors/formats/state.txt"));

    for (_, name, text) in lines(STATE_OF_0_8) {
        assert!(current.iter().any(|line| (line.1, line.2) == (name, text)), "{name} {text}");
    }
}

/// A unit test reads the current file and writes it again unchanged. The last line only counts the records.
#[test]
fn every_record_in_the_export_of_0_6_is_still_tested() {
    let current = Vec::from_iter(include_str!("../vectors/export-1-state.jsonl").lines());
    let (records, _trailer) = STATE_EXPORT_OF_0_6.trim_end().rsplit_once('\n').unwrap();

    for line in records.lines() {
        assert!(current.contains(&line), "{line}");
    }
}
