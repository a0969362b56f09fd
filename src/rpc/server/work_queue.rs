//! A queue that has a task only while it has work, so that `Server::close` can wait for the work by waiting for tasks.

use std::sync::Arc;
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};

/// Items for one consumer at a time. Each item must hold a part of a limit, which bounds the queue.
pub(crate) struct WorkQueue<T> {
    /// `Some` while there is a consumer.
    items: Mutex<Option<Vec<T>>>,
    added: AtomicWaker,
}

/// The right to take a queue's items. Dropping it drops the items that remain.
pub(crate) struct QueueConsumer<T>(Option<Arc<WorkQueue<T>>>);

impl<T> WorkQueue<T> {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { items: Mutex::new(None), added: AtomicWaker::new() })
    }

    fn items(&self) -> MutexGuard<'_, Option<Vec<T>>> {
        self.items.lock()
    }

    /// Whether all items so far have been taken and their work is done.
    pub(crate) fn is_idle(&self) -> bool {
        self.items().is_none()
    }

    /// Adds an item. If the queue was idle, returns a consumer for which the caller must spawn a task.
    #[must_use]
    pub(crate) fn push(self: &Arc<Self>, item: T) -> Option<QueueConsumer<T>> {
        let mut items = self.items();
        let was_idle = items.is_none();
        items.get_or_insert_default().push(item);
        drop(items);
        self.added.wake();

        was_idle.then(|| QueueConsumer(Some(Arc::clone(self))))
    }
}

impl<T> QueueConsumer<T> {
    /// Takes the queued items, oldest first. If there are none and the earlier ones are done, makes the queue idle and
    /// returns `None`. The task must then end.
    pub(crate) fn take(&mut self, is_done: bool) -> Option<Vec<T>> {
        let mut items = self.0.as_ref()?.items();
        let taken = std::mem::take(items.as_mut()?);
        if !is_done || !taken.is_empty() {
            return Some(taken);
        }

        *items = None;
        drop(items);
        self.0 = None;

        None
    }

    pub(super) fn wake_on_push(&self, waker: &Waker) {
        if let Some(queue) = &self.0 {
            queue.added.register(waker);
        }
    }
}

impl<T> Drop for QueueConsumer<T> {
    fn drop(&mut self) {
        // Dropped after the lock is released.
        let _remaining = self.0.as_ref().and_then(|queue| queue.items().take());
    }
}
