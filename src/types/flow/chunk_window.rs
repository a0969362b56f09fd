//! Shares one send window among the tasks that send snapshots to the same node.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::window::SendWindow;
use crate::types::Clock;

/// Shorter than the delay that writes may cause, so that snapshots leave most of a saturated link to writes.
const QUEUE_DELAY: Duration = Duration::from_millis(100);

/// Limits the unacknowledged bytes of full syncs and handoffs to one node.
#[derive(Debug)]
pub(crate) struct ChunkWindow {
    window: Mutex<SendWindow>,
    /// Held by the first waiting chunk, so that chunks leave in order.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
}

impl Default for ChunkWindow {
    fn default() -> Self {
        Self { window: Mutex::new(SendWindow::new(QUEUE_DELAY)), turn: Default::default(), released: Notify::new() }
    }
}

impl ChunkWindow {
    /// Runs `send` once the window has room. It must have a deadline, which also bounds the wait of later chunks.
    pub(crate) async fn send<T, E>(
        &self,
        clock: &dyn Clock,
        bytes: usize,
        send: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let turn = self.turn.lock().await;
        while self.window().room_bytes(clock.now()) == 0 {
            self.released.notified().await;
        }

        self.window().occupy(bytes);
        let _chunk = ChunkInFlight { window: self, bytes };
        drop(turn);

        let sent_at = clock.now();
        let response = send.await?;
        self.window().record_delivery(clock.now(), sent_at, bytes);

        Ok(response)
    }

    fn window(&self) -> MutexGuard<'_, SendWindow> {
        self.window.lock()
    }
}

/// Frees a chunk's room even if its task is cancelled.
struct ChunkInFlight<'a> {
    window: &'a ChunkWindow,
    bytes: usize,
}

impl Drop for ChunkInFlight<'_> {
    fn drop(&mut self) {
        self.window.window().release(self.bytes);
        self.window.released.notify_one();
    }
}
