//! Keeps background tasks running. A task that exits or panics is restarted with exponential backoff. After too many
//! restarts, the node leaves cleanly.

use std::collections::VecDeque;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::node::events::EventSender;
use crate::ring::Event;
use crate::ring::io::Input;
use crate::types::{Clock, Process, Time};

/// The node leaves if a task needs more restarts than this within [`RESTART_WINDOW`].
const MAX_RESTARTS: usize = 3;
/// See [`MAX_RESTARTS`].
const RESTART_WINDOW: Duration = Duration::from_secs(60);
/// The delay before a restart is this, doubled once for each failure within [`RESTART_WINDOW`].
const BASE_BACKOFF: Duration = Duration::from_millis(100);

/// Spawns, restarts and stops an incarnation's tasks.
#[derive(Clone)]
pub(in crate::node) struct Supervisor {
    tracker: TaskTracker,
    process: Process,
    stop: CancellationToken,
    clock: Arc<dyn Clock>,
    /// Tells the ring state machine to give up the lease when a task keeps failing.
    inputs: mpsc::Sender<Input>,
    events: EventSender,
}

impl Supervisor {
    /// A supervisor whose tasks end when `stop` is cancelled.
    pub(in crate::node) fn new(
        process: Process,
        stop: CancellationToken,
        clock: Arc<dyn Clock>,
        inputs: mpsc::Sender<Input>,
        events: EventSender,
    ) -> Self {
        Self { tracker: TaskTracker::new(), process, stop, clock, inputs, events }
    }

    /// Spawns the task created by `start`, and restarts it whenever it returns or panics.
    pub(in crate::node) fn supervise<F, Fut>(&self, name: &'static str, start: F)
    where
        F: Fn() -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.spawn(self.clone().run(name, start));
    }

    /// Like [`Supervisor::supervise`], but drops the task when `cancel` is cancelled.
    pub(in crate::node) fn supervise_until<F, Fut>(&self, cancel: CancellationToken, name: &'static str, start: F)
    where
        F: Fn() -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), String>> + Send + 'static,
    {
        let task = Box::pin(self.clone().run(name, start));
        self.spawn(async move {
            cancel.run_until_cancelled(task).await;
        });
    }

    /// Spawns a task that is not restarted. It is cancelled if still running when the supervisor closes.
    pub(in crate::node) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, or each enclosing future would reserve space for the task, and all of it would be moved on spawn.
        self.spawn_boxed(task.boxed());
    }

    /// Not generic, so that all tasks share one task type.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.process.spawn_on(&self.tracker, async move {
            stop.run_until_cancelled(task).await;
        });
    }

    async fn run<F, Fut>(self, name: &'static str, start: F)
    where
        F: Fn() -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), String>> + Send + 'static,
    {
        let mut restarts: VecDeque<Time> = VecDeque::new();
        loop {
            let reason = match AssertUnwindSafe(start()).catch_unwind().await {
                Ok(Ok(())) => "exited unexpectedly".to_owned(),
                Ok(Err(reason)) => reason,
                Err(_) => "panicked".to_owned(),
            };

            let now = self.clock.now();
            restarts.push_back(now);
            restarts.retain(|failed_at| now.since(*failed_at) < RESTART_WINDOW);

            if restarts.len() > MAX_RESTARTS {
                let reason = format!(
                    "task '{name}' failed {} times within {RESTART_WINDOW:?}, last error: {reason}",
                    restarts.len()
                );

                let _ = self.inputs.send(Input::GiveUp(reason)).await;
                return;
            }

            let count = u32::try_from(restarts.len()).unwrap_or(u32::MAX);
            self.events.emit(Event::TaskRestarted { task: name, reason, restarts: count });
            tokio::time::sleep(BASE_BACKOFF * 2u32.pow(count)).await;
        }
    }

    /// Cancels all tasks, and waits up to `timeout` for them to stop.
    pub(in crate::node) async fn close(self, timeout: Duration) {
        self.stop.cancel();
        self.tracker.close();
        let _ = tokio::time::timeout(timeout, self.tracker.wait()).await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{ManualClock, NodeName};

    fn supervisor() -> (Supervisor, mpsc::Receiver<Input>, Arc<ManualClock>) {
        let (inputs, receiver) = mpsc::channel(8);
        let clock = Arc::new(ManualClock::default());
        let events = EventSender::new("r".parse().unwrap(), NodeName::new("n").unwrap());

        (Supervisor::new(Process::real(), CancellationToken::new(), clock.clone(), inputs, events), receiver, clock)
    }

    #[tokio::test]
    async fn fourth_failure_within_the_window_makes_the_node_leave() {
        let (supervisor, mut inputs, _) = supervisor();
        let mut events = supervisor.events.subscribe();
        supervisor.supervise("broken", || async { panic!("on purpose") });

        let input = tokio::time::timeout(Duration::from_secs(10), inputs.recv()).await.unwrap().unwrap();
        assert!(matches!(&input, Input::GiveUp(reason) if reason.contains("'broken'")), "{input:?}");

        let mut restarts = Vec::new();
        while let Ok(event) = events.try_recv() {
            let Event::TaskRestarted { task: "broken", restarts: count, .. } = *event else { panic!("{event:?}") };
            restarts.push(count);
        }

        assert_eq!(restarts, [1, 2, 3]);
        supervisor.close(Duration::from_secs(1)).await;
    }

    #[tokio::test]
    async fn cancelled_task_is_dropped_while_others_keep_running() {
        let (supervisor, mut inputs, _) = supervisor();
        let ended = CancellationToken::new();
        supervisor.supervise_until(ended.clone(), "superseded", std::future::pending);
        supervisor.supervise("other", std::future::pending);
        assert_eq!(supervisor.tracker.len(), 2);

        ended.cancel();
        let one_left = async {
            while supervisor.tracker.len() > 1 {
                tokio::task::yield_now().await;
            }
        };

        tokio::time::timeout(Duration::from_secs(10), one_left).await.unwrap();
        assert!(inputs.try_recv().is_err());

        supervisor.close(Duration::from_secs(1)).await;
    }

    #[tokio::test]
    async fn failures_a_minute_apart_never_make_the_node_leave() {
        let (supervisor, mut inputs, clock) = supervisor();
        let (run_sender, mut runs) = mpsc::channel(1);
        supervisor.supervise("rare", move || {
            let run_sender = run_sender.clone();
            let clock = clock.clone();
            async move {
                clock.advance(RESTART_WINDOW);
                run_sender.send(()).await.map_err(|error| error.to_string())
            }
        });

        for _ in 0..6 {
            tokio::time::timeout(Duration::from_secs(5), runs.recv()).await.unwrap().unwrap();
        }

        assert!(inputs.try_recv().is_err());
        supervisor.close(Duration::from_secs(1)).await;
    }
}
