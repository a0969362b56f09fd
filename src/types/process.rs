//! Spawns a node's tasks, so that a test can freeze or kill the node as the operating system would a process.
//!
//! In production, tasks are simply spawned. A [`Process::simulated`] process also intercepts every poll of each task.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::{JoinError, JoinHandle};
use tokio_util::task::TaskTracker;

use super::{BootClock, HostClocks};

/// Spawns tasks, either directly on tokio or under the control of a simulation. Clones refer to the same process.
///
/// A service that takes a `Process` can be given [`Process::real`] in production, and `TestRing::process` in a test
/// that must be reproducible.
///
/// # Examples
/// ```no_run
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::Process;
///
/// let process = Process::real();
/// let sum = process.run_blocking(|| (1..=100).sum::<u32>()).await?;
/// assert_eq!(sum, 5050);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Default)]
pub struct Process {
    control: Option<Arc<ProcessControl>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum RunMode {
    #[default]
    Running,
    Frozen,
    Dead,
}

#[derive(Debug, Default)]
struct ProcessControl {
    state: Mutex<ProcessControlState>,
    /// `None` for the real machine.
    machine: Option<Arc<dyn HostClocks>>,
}

#[derive(Debug, Default)]
struct ProcessControlState {
    mode: RunMode,
    /// Whether only the main loop is stopped.
    wedged: bool,
    /// The wakers of all live tasks, in spawn order. They are woken when the mode changes.
    tasks: BTreeMap<u64, Waker>,
    last_task_id: u64,
}

impl Process {
    /// The real process, which only spawns tasks.
    pub fn real() -> Self {
        Self::default()
    }

    /// A simulated process, which can be frozen and killed.
    #[cfg(any(feature = "testing", test))]
    pub(crate) fn simulated() -> Self {
        Self { control: Some(Arc::default()) }
    }

    /// A simulated process on a simulated machine.
    #[cfg(feature = "testing")]
    pub(crate) fn simulated_on(machine: Arc<dyn HostClocks>) -> Self {
        Self { control: Some(Arc::new(ProcessControl { state: Mutex::default(), machine: Some(machine) })) }
    }

    pub(crate) fn machine(&self) -> Arc<dyn HostClocks> {
        let simulated = self.control.as_ref().and_then(|control| control.machine.clone());
        simulated.unwrap_or_else(|| Arc::new(BootClock))
    }

    /// Spawns a task. It resolves to `None` if the process is killed first.
    pub fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<Option<T>> {
        self.spawn_boxed(Box::pin(work), TaskRegistration::new)
    }

    /// Spawns the main loop, the task that [`Process::set_wedged`] stops.
    pub(crate) fn spawn_main<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        self.spawn_boxed(Box::pin(work), TaskRegistration::for_main_loop)
    }

    /// Takes a box, so that all futures with the same output share one task type.
    fn spawn_boxed<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, T>,
        register: fn(&Arc<ProcessControl>) -> TaskRegistration,
    ) -> JoinHandle<Option<T>> {
        match &self.control {
            None => tokio::spawn(work.map(Some)),
            Some(control) => tokio::spawn(run_controlled(register(control), work)),
        }
    }

    /// Runs `work` on a blocking thread. A simulated process runs it inline, so that it takes no simulated time and its
    /// order is deterministic.
    ///
    /// # Errors
    /// If `work` panics or the runtime shuts down.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match &self.control {
            None => tokio::task::spawn_blocking(work).await,
            Some(_) => Ok(work()),
        }
    }

    /// Spawns a task on `tracker`.
    pub(crate) fn spawn_on(&self, tracker: &TaskTracker, work: impl Future<Output = ()> + Send + 'static) {
        match &self.control {
            None => drop(tracker.spawn(work)),
            Some(control) => drop(tracker.spawn(run_controlled(TaskRegistration::new(control), Box::pin(work)))),
        }
    }

    /// Stops polling all tasks, like SIGSTOP. No effect on the real process.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn freeze(&self) {
        self.set_mode(RunMode::Frozen);
    }

    /// Ends [`Process::freeze`].
    #[cfg(any(feature = "testing", test))]
    pub(crate) fn thaw(&self) {
        self.set_mode(RunMode::Running);
    }

    /// Stops or resumes only the main loop. No effect on the real process.
    #[cfg(any(feature = "testing", test))]
    pub(crate) fn set_wedged(&self, wedged: bool) {
        let Some(control) = &self.control else { return };
        control.state().wedged = wedged;
        control.wake_all();
    }

    /// Aborts all current and future tasks, like SIGKILL. No effect on the real process.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn kill(&self) {
        self.set_mode(RunMode::Dead);
    }

    /// The number of live tasks. Always zero for the real process, which does not count them.
    #[cfg(any(feature = "testing", test))]
    pub(crate) fn tasks(&self) -> usize {
        self.control.as_ref().map_or(0, |control| control.state().tasks.len())
    }

    pub(crate) fn is_simulated(&self) -> bool {
        self.control.is_some()
    }

    fn set_mode(&self, mode: RunMode) {
        let Some(control) = &self.control else { return };

        let mut state = control.state();
        if state.mode == RunMode::Dead {
            return;
        }

        state.mode = mode;
        drop(state);
        control.wake_all();
    }
}

impl ProcessControl {
    fn state(&self) -> MutexGuard<'_, ProcessControlState> {
        self.state.lock()
    }

    fn wake_all(&self) {
        let wakers: Vec<Waker> = self.state().tasks.values().cloned().collect();
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// A task's registration with its process, removed on drop.
struct TaskRegistration {
    control: Arc<ProcessControl>,
    task_id: u64,
    is_main_loop: bool,
    /// The waker currently registered with the process.
    waker: Option<Waker>,
}

impl TaskRegistration {
    fn new(control: &Arc<ProcessControl>) -> Self {
        let mut state = control.state();
        state.last_task_id += 1;

        let task_id = state.last_task_id;
        state.tasks.insert(task_id, Waker::noop().clone());
        Self { control: Arc::clone(control), task_id, is_main_loop: false, waker: None }
    }

    fn for_main_loop(control: &Arc<ProcessControl>) -> Self {
        let mut registration = Self::new(control);
        registration.is_main_loop = true;
        registration
    }

    fn current_mode(&mut self, context: &Context<'_>) -> RunMode {
        let mut state = self.control.state();

        // A task normally keeps one waker for its whole lifetime, so this registers it only once.
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            self.waker = Some(context.waker().clone());
            state.tasks.insert(self.task_id, context.waker().clone());
        }

        if self.is_main_loop && state.wedged && state.mode == RunMode::Running { RunMode::Frozen } else { state.mode }
    }
}

impl Drop for TaskRegistration {
    fn drop(&mut self) {
        self.control.state().tasks.remove(&self.task_id);
    }
}

/// Polls `work` as the process's mode allows. `work` is dropped before its registration, so a process with no tasks
/// holds no resources.
async fn run_controlled<T>(mut registration: TaskRegistration, mut work: BoxFuture<'static, T>) -> Option<T> {
    poll_fn(|context| match registration.current_mode(context) {
        RunMode::Running => work.as_mut().poll(context).map(Some),
        RunMode::Frozen => Poll::Pending,
        RunMode::Dead => Poll::Ready(None),
    })
    .await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    fn spawn_counter(process: &Process) -> (Arc<AtomicU64>, JoinHandle<Option<()>>) {
        let count = Arc::new(AtomicU64::new(0));
        let task_count = Arc::clone(&count);
        let task = process.spawn(async move {
            loop {
                tokio::task::yield_now().await;
                task_count.fetch_add(1, Ordering::SeqCst);
            }
        });

        (count, task)
    }

    async fn count_increments(count: &AtomicU64) -> u64 {
        let before = count.load(Ordering::SeqCst);

        for _ in 0..8 {
            tokio::task::yield_now().await;
        }

        count.load(Ordering::SeqCst) - before
    }

    #[tokio::test]
    async fn a_frozen_process_stops_and_resumes_when_thawed() {
        let process = Process::simulated();
        let (count, _task) = spawn_counter(&process);
        assert!(count_increments(&count).await > 0);

        process.freeze();
        count_increments(&count).await;
        assert_eq!(count_increments(&count).await, 0);

        process.thaw();
        assert!(count_increments(&count).await > 0);
    }

    #[tokio::test]
    async fn a_killed_process_ends_its_tasks_even_frozen_ones_and_starts_none() {
        let process = Process::simulated();
        let (count, task) = spawn_counter(&process);
        count_increments(&count).await;
        process.freeze();
        process.kill();
        process.thaw();
        assert_eq!(task.await.unwrap(), None);
        assert_eq!(process.spawn(async {}).await.unwrap(), None);
        assert_eq!(process.tasks(), 0);
    }

    #[tokio::test]
    async fn the_real_process_spawns_tasks_and_ignores_kill() {
        let process = Process::real();
        process.kill();
        assert_eq!(process.spawn(async { 7 }).await.unwrap(), Some(7));
    }
}
