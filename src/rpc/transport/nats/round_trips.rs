//! Bounds the age of plain clients' requests that arrive on the data connection, because there is no listener.
//!
//! A message that arrives after a round trip has ended reached the server after that round trip began.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::connect::{AGE_PROBE_INTERVAL, Connection, backlog_time_after};
use crate::types::{BootClock, Clock, Time, spawn_boxed};

const ROUND_TRIP_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes regular round trips on a connection while any subscription watches them.
#[derive(Debug, Default)]
pub(super) struct RoundTrips(Mutex<Weak<RoundTripTask>>);

#[derive(Debug)]
struct RoundTripTask {
    started_at: watch::Receiver<Time>,
    _task: AbortOnDropHandle<()>,
}

impl RoundTrips {
    pub(super) fn watch(&self, connection: &Connection) -> RoundTripWatch {
        let mut running = self.0.lock();
        let task = running.upgrade().unwrap_or_else(|| {
            let (sender, started_at) = watch::channel(Time::ZERO);
            let task = spawn_boxed(run(connection.clone(), sender));
            Arc::new(RoundTripTask { started_at, _task: AbortOnDropHandle::new(task) })
        });
        *running = Arc::downgrade(&task);

        let starts = stream::unfold(task.started_at.clone(), |mut receiver| async move {
            receiver.changed().await.ok()?;
            let started_at = *receiver.borrow_and_update();
            Some((started_at, receiver))
        });
        RoundTripWatch { starts: starts.fuse().boxed(), latest: Time::ZERO, _task: task }
    }
}

async fn run(connection: Connection, completed: watch::Sender<Time>) {
    let mut answered_at = BootClock.now();

    loop {
        let started_at = BootClock.now();
        if connection.inbox().round_trip(ROUND_TRIP_TIMEOUT).await.is_ok() {
            if let Some(backlog_time) = backlog_time_after(BootClock.now().since(answered_at)) {
                tokio::time::sleep(backlog_time).await;
            }

            answered_at = BootClock.now();
            completed.send_replace(started_at);
        }

        tokio::time::sleep((started_at + AGE_PROBE_INTERVAL).since(BootClock.now())).await;
    }
}

/// One subscription's view of the round trips.
pub(super) struct RoundTripWatch {
    starts: BoxStream<'static, Time>,
    latest: Time,
    _task: Arc<RoundTripTask>,
}

impl RoundTripWatch {
    /// When the last completed round trip began. The task is woken when the next one completes.
    pub(super) fn poll_latest(&mut self, cx: &mut Context<'_>) -> Time {
        while let Poll::Ready(Some(started_at)) = self.starts.poll_next_unpin(cx) {
            self.latest = started_at;
        }

        self.latest
    }
}
