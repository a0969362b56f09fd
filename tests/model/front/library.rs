//! The Rust library.

use std::time::Duration;

use bytes::Bytes;
use nats_ring::cache::{
    CacheClient, CacheEntry, ChangeReply, Condition, ContentType, DeleteReply, GetReply, NewEntry, Selection, SetReply,
};
use nats_ring::rpc::CallError;
use nats_ring::types::Consistency;

use crate::request::{Command, Failure, Invalidation, Outcome, Precondition, Request, Response, Value};

fn failure(error: CallError) -> Failure {
    Failure::new(error.code(), &error)
}

fn found(entry: Option<CacheEntry>) -> Response {
    Response {
        existed: Some(entry.is_some()),
        version: entry.as_ref().map(|entry| entry.version),
        value: entry.map(|entry| Value::decode(entry.value, entry.content_type.is_json())),
        ..Response::default()
    }
}

fn got(reply: GetReply) -> Response {
    found(reply.found)
}

fn stored(reply: SetReply) -> Response {
    Response { version: Some(reply.version), ..Response::existed(!reply.created) }
}

fn deleted(reply: DeleteReply) -> Response {
    Response::existed(reply.existed)
}

fn changed(reply: ChangeReply) -> Response {
    Response { version: reply.version, ..Response::existed(reply.version.is_some()) }
}

fn key(request: &Request) -> Bytes {
    request.key.clone().into()
}

fn new_entry(request: &Request) -> NewEntry {
    let value = request.value.as_ref().unwrap();
    let content_type = ContentType::new(value.content_type()).unwrap();
    NewEntry { value: value.bytes(), content_type, ttl: request.ttl_ms.map(Duration::from_millis) }
}

pub(super) async fn send(cache: &CacheClient, request: &Request) -> Outcome {
    let cache =
        cache.clone().with_consistency(request.consistency).with_tags(request.tags.iter().map(String::as_str)).unwrap();
    let key = key(request);
    let ttl = request.ttl_ms.map(Duration::from_millis);
    let by = request.by.unwrap_or(1);

    let condition = match request.condition {
        None => Condition::NONE,
        Some(Precondition::Absent) => Condition::if_absent(),
        Some(Precondition::Version(version) | Precondition::Permit(version)) => Condition::if_version(version),
    };

    let sum = |value, version| Response { value: Some(value), version: Some(version), ..Response::default() };
    let result = match request.command {
        Command::Get => cache.get(key).await.map(got),
        Command::Exists => cache.exists(key).await.map(Response::existed),
        Command::Inspect => cache.inspect(key).await.map(|reply| Response {
            version: reply.found.as_ref().map(|info| info.version),
            ..Response::existed(reply.found.is_some())
        }),
        Command::Set => cache.put(key, new_entry(request), condition).await.map(stored),
        Command::GetOrSet => (cache.get_or_set(key, new_entry(request)).await)
            .map(|reply| Response { existed: Some(!reply.stored), ..found(Some(reply.entry)) }),
        Command::GetAndSet => (cache.get_and_set(key, new_entry(request), condition).await)
            .map(|old| Response { version: None, ..got(old) }),
        Command::Append => cache.append(key, new_entry(request), condition).await.map(stored),
        Command::Merge => cache.merge(key, new_entry(request).value, condition).await.map(stored),
        Command::Incr => match request.new_ttl_ms.map(Duration::from_millis) {
            None => cache.increment(key, by, ttl).await.map(|reply| sum(Value::number(reply.value), reply.version)),
            new_ttl => (cache.add(key, by.into(), new_ttl).await)
                .map(|reply| sum(Value::decode(reply.value.to_string().into(), true), reply.version)),
        },
        Command::Delete => cache.delete_if(key, condition).await.map(deleted),
        Command::Evict => cache.evict(key).await.map(deleted),
        Command::Take => cache.take(key, condition).await.map(got),
        Command::Touch => cache.touch(key, ttl.unwrap(), condition).await.map(changed),
        Command::Persist => cache.persist(key, condition).await.map(changed),
        Command::GetAndTouch => cache.get_and_touch(key, ttl.unwrap()).await.map(got),
        Command::GetOrLoad | Command::GiveUp => unreachable!("the library does not expose permits"),
    };

    result.map_err(failure)
}

/// All requests must have the same command.
pub(super) async fn send_batch(cache: &CacheClient, requests: &[Request]) -> Vec<Outcome> {
    fn outcomes<T>(results: Vec<Result<T, CallError>>, convert: fn(T) -> Response) -> Vec<Outcome> {
        results.into_iter().map(|result| result.map(convert).map_err(failure)).collect()
    }

    let cache = cache.clone().with_consistency(requests[0].consistency);
    let keys = requests.iter().map(key);
    match requests[0].command {
        Command::Get => outcomes(cache.get_many(keys.collect()).await, got),
        Command::Delete => outcomes(cache.delete_many(keys.collect()).await, deleted),
        _ => outcomes(cache.set_many(keys.zip(requests.iter().map(new_entry)).collect()).await, stored),
    }
}

pub(super) async fn read_near(cache: &CacheClient, request: &Request) -> Outcome {
    let cache = cache.clone().with_consistency(Consistency::Eventual);
    let (reply, staleness) = cache.read(key(request)).await.map_err(failure)?;
    Ok(Response { stale_ms: staleness.map(|staleness| staleness.as_millis() as u64 + 1), ..got(reply) })
}

pub(super) async fn invalidate(cache: &CacheClient, invalidation: &Invalidation) -> Outcome {
    let selection = match *invalidation {
        Invalidation::All => Selection::All,
        Invalidation::Prefix(prefix) => Selection::Prefix(prefix.into()),
        Invalidation::Tag(tag) => Selection::Tag(tag.to_owned()),
    };

    cache.invalidate(&selection).await.map(|()| Response::default()).map_err(failure)
}
