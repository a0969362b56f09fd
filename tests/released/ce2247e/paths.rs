//! Uses every path, method, field and variant that release 0.6 added and documented. This file compiles only while all
//! of them exist with the same types.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::Stream;
use nats_ring::admin::{Admin, AdminError, Reason};
use nats_ring::cache::{CacheClient, EntryWatch, LockError, LockGuard, LockOptions, Version, WatchFilter};
use nats_ring::state::{EventKind, KeyPage, KeyReport, KeyState, ReplyEvent, ReplyStream, StateClient, StateHandler};
use nats_ring::state::{Stateful, Turn, TurnSummary, WaitingWork};
use nats_ring::{Bytes, CallError, NodeName, ServiceError};

const SECOND: Duration = Duration::from_secs(1);

async fn admin(admin: &Admin, node: &NodeName) {
    let _: Result<Vec<Reason>, AdminError> = admin.stop_warnings(node).await;
}

fn entry_watch(watch: EntryWatch, filter: WatchFilter) -> EntryWatch {
    watch.with_filter(filter)
}

async fn lock(client: &CacheClient, guard: LockGuard) {
    let options: LockOptions = LockOptions::default().ttl(SECOND).wait(SECOND);
    let _: Result<LockGuard, LockError> = client.lock(Bytes::new(), options).await;

    let _: bool = guard.is_held();
    let _: Version = guard.token();
    let _: LockError = guard.lost().await;
    let _: Result<(), LockError> = guard.release().await;
}

fn lock_errors(first: CallError, second: CallError) {
    let _ = [LockError::Call(first), LockError::from(second)];
    let _ = [LockError::Held, LockError::Lost, LockError::NotALock, LockError::NotRenewed(String::new())];
}

fn stateful<H: StateHandler>(stateful: Stateful<H>) -> Stateful<H> {
    stateful.internal(["credit"])
}

fn turn(turn: &mut Turn<i64>) {
    let _: &BTreeMap<String, Duration> = turn.named_timers();
    let _: Option<&str> = turn.timer_name();
    let _: Option<&str> = turn.sender();

    turn.set_named_timer("remind", SECOND);
    turn.cancel_named_timer("remind");
    turn.cancel_named_timers();
    turn.send("a", "credit", "body");
    turn.send("a".to_owned(), "credit".to_owned(), Bytes::new());
}

async fn state(client: &StateClient) {
    let _: Result<u64, CallError> = client.discard_sends("a").await;
    let _: Result<KeyReport, CallError> = client.inspect("a").await;
    let _: Result<KeyPage, CallError> = client.list_failing("", Some("a"), 1_usize).await;
    let _: Result<(), CallError> = client.set("a", "1").await;
    let _: Result<ReplyStream, CallError> = client.watch("a", "get", "body").await;
    let _: Result<ReplyStream, CallError> = client.watch("a", "get", Bytes::new()).await;
}

fn replies(stream: ReplyStream) -> impl Stream<Item = ReplyEvent> + Send + Sync + Unpin {
    stream
}

fn report(report: KeyReport) {
    let _: bool = report.is_failing();
    let _: Option<KeyState> = report.held;
    let _: BTreeMap<String, Duration> = report.timers;
    let _: Vec<TurnSummary> = report.turns;
    let _: Vec<WaitingWork> = report.waiting;
}

fn turn_summary(turn: TurnSummary) {
    let _: Duration = turn.age;
    let _: u32 = turn.attempt;
    let _: Duration = turn.duration;
    let _: EventKind = turn.kind;
    let _: Option<String> = turn.name;
    let _: String = turn.outcome;
    let _: Option<String> = turn.peer;
    let _: Option<u64> = turn.sequence;
}

fn waiting_work(work: WaitingWork) {
    let _: u32 = work.attempts;
    let _: u64 = work.count;
    let _: EventKind = work.kind;
    let _: Option<String> = work.last_error;
    let _: Option<String> = work.name;
    let _: Duration = work.next_attempt;
    let _: Option<String> = work.peer;
    let _: Option<u64> = work.sequence;
}

fn variants(first: ServiceError, second: ServiceError) {
    let _ = [ReplyEvent::Failed(first), ReplyEvent::Rejected(second), ReplyEvent::Reply(Bytes::new())];
    let _ = [EventKind::Call, EventKind::Message, EventKind::Other, EventKind::Outgoing];
    let _ = [EventKind::Publish, EventKind::Send, EventKind::Timer];
}
