//! A thread that runs the tasks of one NATS client.
//!
//! Before a TLS handshake, the client library reads the system's certificates with blocking calls, even if it was given
//! a complete TLS configuration. It does so in the task that serves the connection, which stays on the runtime that
//! first connected. On a thread of its own, a slow read delays only a connection that is down anyway.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use crate::connect::options::ConnectError;

/// Keeps the thread running. When the last clone is dropped, the thread cancels its tasks and ends.
#[derive(Clone)]
pub(super) struct ClientThread {
    runtime: Handle,
    _stop_on_drop: Arc<oneshot::Sender<()>>,
}

impl ClientThread {
    pub(super) async fn start() -> Result<Self, ConnectError> {
        let (started, runtime) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = started.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(stopped);
                runtime.shutdown_background();
            }
            Err(error) => drop(started.send(Err::<_, io::Error>(error))),
        };

        std::thread::Builder::new().name("nats-client".to_owned()).spawn(run).map_err(thread_error)?;
        let runtime = runtime.await.map_err(thread_error)?.map_err(thread_error)?;
        Ok(Self { runtime, _stop_on_drop: Arc::new(stop) })
    }

    /// Runs `work`, and the tasks that it spawns, on the thread. Dropping the future cancels `work`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ConnectError> {
        AbortOnDropHandle::new(self.runtime.spawn(work)).await.map_err(thread_error)
    }
}

fn thread_error(error: impl std::fmt::Display) -> ConnectError {
    ConnectError::Client(format!("cannot run the NATS client's thread: {error}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn spawned_tasks_run_on_the_thread_until_the_last_clone_is_dropped() {
        let thread = ClientThread::start().await.unwrap();
        let clone = thread.clone();
        let (alive, ended) = oneshot::channel::<()>();

        let hold = async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        };

        thread.run(async move { drop(tokio::spawn(hold)) }).await.unwrap();
        drop(thread);

        let name = clone.run(async { tokio::spawn(async { std::thread::current().name().map(str::to_owned) }).await });
        assert_eq!(name.await.unwrap().unwrap().as_deref(), Some("nats-client"));

        drop(clone);
        assert!(tokio::time::timeout(Duration::from_secs(30), ended).await.unwrap().is_err());
    }
}
