//! Tests that a synchronous execution obeys the gate, the handoff and the time limit.

use std::sync::atomic::Ordering;

use async_trait::async_trait;
use futures::StreamExt;
use uuid::Uuid;

use super::*;
use crate::rpc::routes::RouteTable;
use crate::rpc::server::{Notice, Notices, ServerLimits, ServerParts, Unobserved};
use crate::rpc::transport::mem::MemSwitch;
use crate::rpc::wire::envelope::{CallHead, DedupHead, ReplyHead, open, seal};
use crate::rpc::wire::{Bus, Subscription};
use crate::service::{BuiltinHooks, FastPathHooks, Gate, Service, Validity};
use crate::types::{
    Epoch, FencingToken, Generation, Incarnation, ManualClock, NodeId, NodeName, PartitionCount, Process, RequestId,
    RingName,
};

const PARTITION: PartitionId = PartitionId::new(0);
const EPOCH: Epoch = Epoch::new(1);

/// Responds with the key, after doing what the operation names.
struct ScriptedService(Arc<Gate>);

impl FastPathHooks for ScriptedService {
    fn execute_now(&self, _: &Grant, request: &Request, response: &mut Vec<u8>) -> Option<ExecutedNow> {
        response.extend_from_slice(&request.key);

        match request.operation.as_str() {
            "decline" | "panic-in-prepare" => return None,
            "sleep" => return Some(ExecutedNow::Waiting(tokio::time::sleep(Duration::from_secs(1)).map(Ok).boxed())),
            "hang" => return Some(ExecutedNow::Waiting(std::future::pending().boxed())),
            "close-gate" => self.0.close(),
            "times" => {
                let first_sent = request.once?.first_sent.since(Time::ZERO);
                response.extend(format!(" sent at {first_sent:?}, {:?} left", request.remaining).bytes());
            }
            "panic" => panic!("injected"),
            _ => {}
        }

        Some(ExecutedNow::Finished(Ok(())))
    }
}

#[async_trait]
impl Service for ScriptedService {
    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        BuiltinHooks { fast_path: Some(self), ..BuiltinHooks::default() }
    }

    fn prepare(&self, _: &Grant, request: &Request) -> Option<Preparation> {
        assert_ne!(request.operation, "panic-in-prepare", "injected");
        None
    }

    async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        Ok(request.key)
    }
}

struct Owner {
    server: Arc<Server>,
    clock: Arc<ManualClock>,
    responses: Subscription,
    scratch: CallScratch,
}

impl Owner {
    async fn start() -> Self {
        let bus = Arc::new(MemSwitch::new(1).bus());
        let clock = Arc::new(ManualClock::default());
        let responses = bus.subscribe("in.*", None, 256).await.unwrap();
        let gate = Gate::closed(clock.clone());

        gate.open_until(Time::from_nanos(u64::MAX));
        let incarnation = Incarnation { start: 1, id: Uuid::nil() };
        let partitions = PartitionCount::new(1).unwrap();

        let server = Server::new(ServerParts {
            me: NodeId { node: NodeName::new("a").unwrap(), incarnation },
            partitions,
            service: Arc::new(ScriptedService(Arc::clone(&gate))),
            bus,
            gate: Arc::clone(&gate),
            clock: clock.clone(),
            process: Process::simulated(),
            table: RouteTable::new(RingName::new("r").unwrap(), partitions),
            limits: ServerLimits::default(),
            notices: Arc::new(Notices::default()),
            observer: Arc::new(Unobserved),
        });

        let token = FencingToken { ring: Uuid::nil(), generation: Generation::new(1), epoch: EPOCH, incarnation };
        server.serve_partition(Grant::new(PARTITION, token, Validity::new(gate)));
        Self { server, clock, responses, scratch: CallScratch::default() }
    }

    fn try_call(&mut self, operation: &str) -> bool {
        self.try_queued_call(&call_head(operation, EPOCH), None)
    }

    fn try_queued_call(&mut self, head: &CallHead, queued_at: Option<Time>) -> bool {
        let message = seal(head, &[]).unwrap();
        let (head, payload) = BorrowedCallHead::open(&message).unwrap();
        self.server.try_call(
            &message,
            &head,
            payload,
            BundledReply { inbox: "in.", token: 7 },
            queued_at,
            &mut self.scratch,
        )
    }

    async fn response(&mut self) -> (ReplyHead, Bytes) {
        let message = tokio::time::timeout(Duration::from_secs(5), self.responses.next()).await.unwrap().unwrap();
        assert_eq!(message.subject, "in.bundled-7");
        open(&message.payload).unwrap()
    }
}

fn call_head(operation: &str, epoch: Epoch) -> CallHead {
    CallHead {
        partition: PARTITION,
        epoch,
        hops: 0,
        plain: false,
        remaining_ms: 5000,
        operation: operation.to_owned(),
        key: b"key".to_vec(),
        trace: None,
        once: Some(DedupHead { id: RequestId::from_u128(1), age_ms: 0 }),
    }
}

fn success() -> (ReplyHead, Bytes) {
    (ReplyHead::Ok { node: NodeName::new("a").unwrap(), epoch: EPOCH }, Bytes::from("key"))
}

#[tokio::test(start_paused = true)]
async fn a_synchronous_call_needs_the_gate_open_before_and_after_it() {
    let mut owner = Owner::start().await;
    assert!(!owner.try_call("decline") && owner.try_call("get"));
    assert_eq!(owner.response().await, success());

    for (operation, expected) in [("panic", "panicked"), ("close-gate", "lease expired during execution")] {
        assert!(owner.try_call(operation));
        let (head, _) = owner.response().await;
        assert!(matches!(&head, ReplyHead::Unknown(reason) if reason.contains(expected)), "{head:?}");
    }

    assert!(!owner.try_call("get"));
    assert_eq!((owner.server.running.load(Ordering::Relaxed), owner.server.parts.process.tasks()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn waiting_responses_share_a_task_and_delay_a_handoff_until_their_time_limit() {
    let mut owner = Owner::start().await;
    assert!(owner.try_call("hang") && (0..200).all(|_| owner.try_call("sleep")));
    assert_eq!(owner.server.parts.process.tasks(), 1);

    owner.server.park_partition(PARTITION, EPOCH);
    assert!(!owner.try_call("get"));

    for _ in 0..200 {
        assert_eq!(owner.response().await, success());
    }

    assert_eq!(owner.server.parts.notices.next().now_or_never(), None);
    owner.clock.advance(ServerLimits::default().execution);

    let (head, _) = owner.response().await;
    assert!(matches!(&head, ReplyHead::Unknown(reason) if reason.contains("did not respond")), "{head:?}");
    assert_eq!(owner.server.parts.notices.next().now_or_never(), Some(vec![Notice::Idle(PARTITION, EPOCH)]));

    owner.server.close(Duration::from_secs(1)).await;
    assert_eq!(owner.server.parts.process.tasks(), 0);
}

#[tokio::test(start_paused = true)]
async fn waiting_responses_do_not_depend_on_the_runtime_of_the_first_caller() {
    let mut owner = Owner::start().await;
    let idle_runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    {
        let _entered = idle_runtime.enter();
        assert!(owner.try_call("hang"));
    }

    idle_runtime.shutdown_background();
    assert!(owner.try_call("sleep"));
    assert_eq!(owner.response().await, success());
    assert_eq!(owner.server.running.load(Ordering::Relaxed), 1);

    owner.clock.advance(ServerLimits::default().execution);
    assert!(matches!(owner.response().await.0, ReplyHead::Unknown(_)));
}

#[tokio::test(start_paused = true)]
async fn time_in_a_lane_counts_towards_the_deadline_and_towards_the_age_of_a_call_that_may_be_overtaken() {
    let mut owner = Owner::start().await;
    owner.clock.advance(Duration::from_secs(3));

    let new = "key sent at 3s, 2s left";
    let aged = "key sent at 0ns, 2s left";
    let direct = call_head("times", EPOCH);
    let partly_aged = "key sent at 1.25s, 2s left";
    let named = DedupHead { id: RequestId::from_u128(u128::MAX), age_ms: 0 };

    for (head, is_retry, is_batched, expected) in [
        (direct.clone(), false, false, new),
        (call_head("times", Epoch::ZERO), false, false, aged),
        (CallHead { hops: 1, ..direct.clone() }, false, false, aged),
        (direct.clone(), true, false, aged),
        (direct.clone(), false, true, partly_aged),
        (CallHead { once: Some(named), ..direct.clone() }, false, false, partly_aged),
        (CallHead { plain: true, hops: 1, ..direct.clone() }, false, false, partly_aged),
        (CallHead { remaining_ms: 60_000, ..direct.clone() }, false, true, "key sent at 3s, 57s left"),
    ] {
        if !is_retry && !is_batched && !head.plain {
            assert!(owner.try_queued_call(&head, Some(Time::ZERO)));
            assert_eq!(owner.response().await.1, expected);
        }

        let deadline = Time::ZERO + Duration::from_millis(head.remaining_ms.into());
        let mut job = Job::from_head(head, Bytes::new(), owner.server.now(), is_retry, ResponseTarget::Nobody);
        owner.server.count_delay(&mut job, Some(Time::ZERO), is_batched);
        assert_eq!(job.deadline, deadline);
        assert_eq!(owner.server.submit(job).await.try_recv().unwrap().unwrap().payload, expected);
    }

    owner.clock.advance(Duration::from_secs(2));
    assert!(!owner.try_queued_call(&direct, Some(Time::ZERO)));
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_preparation_panics_gets_a_response() {
    let owner = Owner::start().await;
    let head = call_head("panic-in-prepare", EPOCH);
    let job = Job::from_head(head, Bytes::new(), Time::ZERO, false, ResponseTarget::Nobody);

    let response = owner.server.submit(job).await.try_recv().unwrap();

    assert_eq!(response.unwrap_err().code(), "unknown");
    assert_eq!(owner.server.running.load(Ordering::Relaxed), 0);
}
