//! Decides which task executes the routed calls: the reader of the node's own subject, or a lane.
//!
//! A *lane* is a queue of calls with a task that executes them in order. Each partition belongs to one lane, and the
//! reader executes calls itself only while all lanes are idle, so a partition's calls begin in arrival order. The
//! reader uses the lanes to spread a backlog over threads. It also uses them while unsent messages leave no room for
//! responses: it must not wait for that room itself, because replication, handoffs and probes arrive on the same
//! subject. Start at `CallDispatcher::dispatch`.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::Mutex;

use super::calls::{ReceivedCall, ReceivedCalls};
use super::state::{has_response_room, is_marked_overloaded, wait_for_response_room};
use crate::rpc::envelope::partition_of;
use crate::rpc::server::{CallScratch, QueueConsumer, WorkQueue};
use crate::rpc::{LINK_PROBE, Message};
use crate::types::{AdmissionBudget, BudgetPermit, Time};

/// With several lanes, the reader executes at most this many calls in a row. Fewer do not justify waking other threads.
const BACKLOG_CALLS: usize = 16;
/// A task yields after about this many calls, so that responses are sent as they are produced.
const CALLS_PER_YIELD: usize = 128;

/// Executes or rejects single calls.
pub(super) trait CallHandler: Send + Sync + 'static {
    fn now(&self) -> Time;

    /// Announces calls that this task is about to execute.
    fn prefetch<'m>(&self, _calls: impl Iterator<Item = ReceivedCall<'m>>) {}

    /// Executes the call synchronously. Returns false, having done nothing, if it needs `handle_call`.
    fn try_call(&self, call: &ReceivedCall<'_>, scratch: &mut CallScratch) -> bool;

    fn handle_call(&self, call: ReceivedCall<'_>) -> impl Future<Output = ()> + Send;

    fn reject_for_memory(&self, call: ReceivedCall<'_>) -> impl Future<Output = ()> + Send;

    /// Spawns a task that the node waits for before it leaves.
    fn spawn_lane(&self, task: BoxFuture<'static, ()>);
}

/// A message in the queues of the lanes that have calls in it. The admission budget bounds the queues.
struct QueuedMessage {
    message: Message,
    /// The number of leading calls that the reader has executed.
    executed: usize,
    queued_at: Time,
    _memory: BudgetPermit,
}

struct Lane {
    queue: Arc<WorkQueue<Arc<QueuedMessage>>>,
    /// Held while the lane works on a message.
    busy: Mutex<()>,
}

/// The state that the reader shares with the lanes' tasks.
pub(super) struct Lanes<H> {
    handler: Arc<H>,
    budget: Arc<AdmissionBudget>,
    lanes: Vec<Lane>,
}

impl<H: CallHandler> Lanes<H> {
    /// The lane of a call. `None` for one that is never executed, such as a probe.
    fn index_of(&self, call: &ReceivedCall<'_>) -> Option<usize> {
        if call.envelope == LINK_PROBE {
            return None;
        }

        partition_of(call.envelope).map(|partition| partition.index() % self.lanes.len())
    }

    /// Waits for the calls that the lanes are working on. These may still be forwarded by an outdated route.
    pub(super) async fn finish_current_calls(&self) {
        for lane in &self.lanes {
            drop(lane.busy.lock().await);
        }
    }

    async fn run(self: Arc<Self>, index: usize, mut queue: QueueConsumer<Arc<QueuedMessage>>) {
        let mut executor = CallExecutor::default();
        while let Some(messages) = queue.take(true) {
            for queued in messages {
                let _busy = self.lanes[index].busy.lock().await;

                if AssertUnwindSafe(self.execute_share(index, &queued, &mut executor)).catch_unwind().await.is_err() {
                    tracing::error!("the service panicked on a routed request");
                }
            }
        }
    }

    /// Executes the calls of a message that belong to one lane.
    async fn execute_share(&self, index: usize, queued: &QueuedMessage, executor: &mut CallExecutor) {
        let is_mine = |call: &ReceivedCall<'_>| self.index_of(call) == Some(index);
        self.handler.prefetch(ReceivedCalls::of(&queued.message).skip(queued.executed).filter(is_mine));

        for call in ReceivedCalls::of(&queued.message).skip(queued.executed) {
            if !is_mine(&call) {
                continue;
            }

            let call = ReceivedCall { queued_at: Some(queued.queued_at), ..call };

            if !has_response_room(&self.budget) {
                executor.scratch.pause();

                if call.has_expired(self.handler.now()) || !wait_for_response_room(&self.budget).await {
                    self.handler.reject_for_memory(call).await;
                    continue;
                }
            }

            executor.execute(&*self.handler, call).await;
        }

        executor.end_message().await;
    }
}

/// The state of one task that executes calls.
#[derive(Default)]
struct CallExecutor {
    scratch: CallScratch,
    calls_since_yield: usize,
}

impl CallExecutor {
    async fn execute(&mut self, handler: &impl CallHandler, call: ReceivedCall<'_>) {
        if handler.try_call(&call, &mut self.scratch) {
            self.calls_since_yield += 1;
        } else {
            self.scratch.pause();

            // Yield here if the cooperative budget is used up. Otherwise each further call would seem to have to wait.
            tokio::task::coop::consume_budget().await;
            handler.handle_call(call).await;
        }
    }

    async fn end_message(&mut self) {
        self.scratch.pause();

        if self.calls_since_yield >= CALLS_PER_YIELD {
            self.calls_since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// The reader's side of the lanes.
pub(super) struct CallDispatcher<H> {
    pub(super) shared: Arc<Lanes<H>>,
    executor: CallExecutor,
    /// The number of calls since the reader last waited for a message.
    backlog: usize,
}

impl<H: CallHandler> CallDispatcher<H> {
    /// `lane_count` must be from 1 to 64.
    pub(super) fn new(handler: Arc<H>, budget: Arc<AdmissionBudget>, lane_count: usize) -> Self {
        let lanes = (0..lane_count).map(|_| Lane { queue: WorkQueue::new(), busy: Mutex::new(()) }).collect();
        Self { shared: Arc::new(Lanes { handler, budget, lanes }), executor: CallExecutor::default(), backlog: 0 }
    }

    /// Records that no message is waiting to be read.
    pub(super) fn end_backlog(&mut self) {
        self.backlog = 0;
    }

    /// Executes or queues the calls of a message. Never waits for room.
    pub(super) async fn dispatch(&mut self, message: Message) {
        let Lanes { handler, budget, lanes } = &*self.shared;
        if lanes.len() > 1 && self.backlog <= BACKLOG_CALLS {
            self.backlog += ReceivedCalls::of(&message).take(BACKLOG_CALLS + 1).count();
        }

        if self.backlog > BACKLOG_CALLS || !lanes.iter().all(|lane| lane.queue.is_idle()) {
            return self.enqueue(message, 0).await;
        }

        handler.prefetch(ReceivedCalls::of(&message));
        let mut first_without_room = None;
        for (index, call) in ReceivedCalls::of(&message).enumerate() {
            if !has_response_room(budget) {
                first_without_room = Some(index);
                break;
            }

            self.executor.execute(&**handler, call).await;
        }

        self.executor.end_message().await;

        if let Some(executed) = first_without_room {
            self.enqueue(message, executed).await;
        }
    }

    /// Passes the calls after the first `executed` to their lanes, or rejects them if there is no memory for that.
    async fn enqueue(&self, message: Message, executed: usize) {
        let Lanes { handler, budget, lanes } = &*self.shared;
        let subject_bytes = message.subject.len() + message.reply.as_ref().map_or(0, String::len);
        let memory = match is_marked_overloaded(&message) {
            true => None,
            false => budget.admit_message(subject_bytes, message.payload.len()).ok(),
        };

        let mut lane_bits = 0_u64;
        for call in ReceivedCalls::of(&message).skip(executed) {
            match self.shared.index_of(&call) {
                None => handler.handle_call(call).await,
                Some(_) if memory.is_none() => handler.reject_for_memory(call).await,
                Some(index) => lane_bits |= 1 << index,
            }
        }

        let Some(memory) = memory else { return };

        let queued = Arc::new(QueuedMessage { message, executed, queued_at: handler.now(), _memory: memory });
        for (index, lane) in lanes.iter().enumerate().filter(|(index, _)| lane_bits & (1 << index) != 0) {
            if let Some(queue) = lane.queue.push(Arc::clone(&queued)) {
                handler.spawn_lane(Arc::clone(&self.shared).run(index, queue).boxed());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;

    use super::*;
    use crate::rpc::envelope::{CallHead, seal};
    use crate::types::{BudgetShare, Clock, Epoch, ManualClock, PartitionId};

    /// Reports the token of each call, its outcome and the task that handled it.
    struct Reporter(mpsc::Sender<(u64, &'static str, Option<tokio::task::Id>)>, ManualClock);

    impl Reporter {
        fn report(&self, call: &ReceivedCall<'_>, outcome: &'static str) {
            self.0.try_send((call.bundled.unwrap().token, outcome, tokio::task::try_id())).unwrap();
        }
    }

    impl CallHandler for Reporter {
        fn now(&self) -> Time {
            self.1.now()
        }

        fn try_call(&self, _: &ReceivedCall<'_>, _: &mut CallScratch) -> bool {
            false
        }

        async fn handle_call(&self, call: ReceivedCall<'_>) {
            self.report(&call, "handled");
        }

        async fn reject_for_memory(&self, call: ReceivedCall<'_>) {
            self.report(&call, "rejected");
        }

        fn spawn_lane(&self, task: BoxFuture<'static, ()>) {
            tokio::spawn(task);
        }
    }

    fn bundle_of(frames: impl IntoIterator<Item = (u64, Vec<u8>)>) -> Message {
        let frame = |(token, call): (u64, Vec<u8>)| {
            [&token.to_le_bytes()[..], &(call.len() as u32).to_le_bytes(), &call].concat()
        };

        let payload = frames.into_iter().flat_map(frame).collect();
        Message { subject: "n.call".to_owned(), reply: Some("in.bundle-0".to_owned()), headers: Vec::new(), payload }
    }

    /// A call for partition `token % 3`.
    fn call(token: u64, payload_bytes: usize) -> (u64, Vec<u8>) {
        (token, seal(&PartitionId::new((token % 3).try_into().unwrap()), &vec![0; payload_bytes]).unwrap().into())
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_is_spread_over_lanes_and_each_partition_keeps_its_order() {
        let (reports, mut received) = mpsc::channel(64);
        let mut dispatcher =
            CallDispatcher::new(Arc::new(Reporter(reports, ManualClock::default())), AdmissionBudget::new(1 << 20), 3);
        for tokens in [0..3, 3..45, 45..48] {
            dispatcher.dispatch(bundle_of(tokens.map(|token| call(token, 0)))).await;
            dispatcher.end_backlog();
        }

        assert_eq!(received.len(), 3, "the reader executes a few calls itself, unless they would overtake others");
        let mut next_tokens = [0, 1, 2];
        let mut tasks = std::collections::HashSet::new();

        for _ in 0..48 {
            let (token, _, task) =
                tokio::time::timeout(Duration::from_secs(1), received.recv()).await.unwrap().unwrap();
            assert_eq!(std::mem::replace(&mut next_tokens[token as usize % 3], token + 3), token);

            tasks.insert(task);
        }

        assert_eq!(tasks.len(), 4, "the reader and three lanes");
    }

    #[tokio::test(start_paused = true)]
    async fn probes_pass_calls_that_wait_for_room_which_time_out_or_continue_in_order() {
        let (reports, mut received) = mpsc::channel(64);
        let budget = AdmissionBudget::new(1 << 20);
        let mut next = async || {
            let (token, outcome, _) = tokio::time::timeout(Duration::from_secs(5), received.recv()).await.ok()??;
            Some((token, outcome))
        };

        let mut dispatcher =
            CallDispatcher::new(Arc::new(Reporter(reports, ManualClock::default())), Arc::clone(&budget), 1);
        let unsent = budget.charge(BudgetShare::Outgoing, 1 << 20);

        for frames in [vec![call(1, 0), call(2, 0), (3, b"?".to_vec())], vec![call(4, 1 << 20)]] {
            dispatcher.dispatch(bundle_of(frames)).now_or_never().expect("the reader does not wait");
        }

        for expected in [(3, "handled"), (4, "rejected"), (1, "rejected")] {
            assert_eq!(next().await, Some(expected));
        }

        drop(unsent);
        dispatcher.dispatch(bundle_of([call(5, 0)])).await;

        for expected in [Some((2, "handled")), Some((5, "handled")), None] {
            assert_eq!(next().await, expected);
        }

        assert_eq!(budget.used_bytes(BudgetShare::Incoming), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_whose_deadline_passes_in_its_lane_does_not_wait_for_room() {
        let (reports, mut received) = mpsc::channel(64);
        let budget = AdmissionBudget::new(1 << 20);
        let handler = Arc::new(Reporter(reports, ManualClock::default()));
        let mut dispatcher = CallDispatcher::new(Arc::clone(&handler), Arc::clone(&budget), 1);
        let unsent = budget.charge(BudgetShare::Outgoing, 1 << 20);

        let calls = [4999, 5000, 5001].map(|remaining_ms| {
            let partition = PartitionId::new(0);
            let epoch = Epoch::ZERO;
            let operation = String::new();
            let key = Vec::new();

            let head = CallHead {
                partition,
                epoch,
                hops: 0,
                plain: false,
                remaining_ms,
                operation,
                key,
                trace: None,
                once: None,
            };

            (remaining_ms.into(), seal(&head, &[]).unwrap().into())
        });

        dispatcher.dispatch(bundle_of(calls)).await;
        handler.1.advance(Duration::from_secs(5));

        let mut next = async || {
            let (token, outcome, _) =
                tokio::time::timeout(Duration::from_millis(200), received.recv()).await.ok()??;
            Some((token, outcome))
        };

        for expected in [Some((4999, "rejected")), Some((5000, "rejected")), None] {
            assert_eq!(next().await, expected);
        }

        drop(unsent);
        assert_eq!(next().await, Some((5001, "handled")));
    }
}
