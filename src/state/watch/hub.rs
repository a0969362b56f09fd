//! The watches of one client. A key's task runs from its first watcher's arrival until its last one is dropped.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::task::AbortOnDropHandle;

use super::cursor::{self, Cursor};
use super::event::{ReplyEvent, SharedEvent};
use super::reader::{KeyReader, ReaderContext};
use super::watchers::{ReadRequest, WatcherId};
use super::wire::WatchedRead;
use crate::rpc::Caller;
use crate::service::ServiceError;
use crate::state::turns::validation::parse_key;
use crate::types::{ErrorCode, run_catching_panic, spawn_boxed};

/// A watch keeps its body in memory, and sends it with every read.
const BODY_MAX_BYTES: usize = 4096;

struct WatchedKey {
    reader: Arc<KeyReader>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct HubTasks {
    keys: BTreeMap<Bytes, WatchedKey>,
    /// Runs while there are keys.
    route_monitor: Option<AbortOnDropHandle<()>>,
}

pub(in crate::state) struct ReplyHub {
    context: Arc<ReaderContext>,
    tasks: Mutex<HubTasks>,
}

impl ReplyHub {
    pub(in crate::state) fn new(caller: Arc<dyn Caller>, read_timeout: Duration) -> Arc<Self> {
        Arc::new(Self { context: Arc::new(ReaderContext::new(caller, read_timeout)), tasks: Mutex::default() })
    }

    fn tasks(&self) -> MutexGuard<'_, HubTasks> {
        self.tasks.lock()
    }

    pub(in crate::state) fn subscribe(
        self: &Arc<Self>,
        key: &str,
        operation: &str,
        body: Bytes,
        cursor: Option<Cursor>,
    ) -> Result<ReplyStream, ServiceError> {
        parse_key(key.as_bytes())?;

        if body.len() > BODY_MAX_BYTES {
            let size = body.len();
            let message = format!("the body of the watch has {size} bytes, over the limit of {BODY_MAX_BYTES} bytes");
            return Err(ServiceError::new(ErrorCode::TooLarge, message));
        }

        if cursor.is_some() {
            cursor::check_body(&body)?;
        }

        // A slice of a request would keep the whole receive buffer in memory.
        let read = Arc::new(WatchedRead { operation: operation.to_owned(), body: Bytes::copy_from_slice(&body) });
        let key = Bytes::copy_from_slice(key.as_bytes());

        let mut tasks = self.tasks();
        tasks.route_monitor.get_or_insert_with(|| self.spawn_route_monitor());

        let reader = &tasks.keys.entry(key.clone()).or_insert_with(|| self.spawn_reader(key)).reader;
        let watcher = reader.watchers().add(ReadRequest { read, cursor: cursor.clone() });
        reader.needs_read.notify_one();

        Ok(ReplyStream { hub: Arc::clone(self), reader: Arc::clone(reader), watcher, cursor })
    }

    fn unsubscribe(&self, reader: &KeyReader, watcher: WatcherId) {
        let mut tasks = self.tasks();
        reader.watchers().remove(watcher);

        if reader.watchers().is_empty() {
            tasks.keys.remove(&reader.key);
        }

        if tasks.keys.is_empty() {
            tasks.route_monitor = None;
        }
    }

    fn spawn_route_monitor(&self) -> AbortOnDropHandle<()> {
        let context = Arc::clone(&self.context);
        let task = async move { while run_catching_panic("watched routes", context.routes.run()).await {} };

        AbortOnDropHandle::new(spawn_boxed(task))
    }

    fn spawn_reader(&self, key: Bytes) -> WatchedKey {
        let reader = Arc::new(KeyReader::new(key, Arc::clone(&self.context)));
        let running = Arc::clone(&reader);
        let task = async move { while run_catching_panic("watched key", running.run()).await {} };

        WatchedKey { reader, _task: AbortOnDropHandle::new(spawn_boxed(task)) }
    }
}

/// The replies of a read that [`StateClient::watch`](crate::state::StateClient::watch) follows. It never ends; drop it
/// to stop watching.
#[must_use]
pub struct ReplyStream {
    hub: Arc<ReplyHub>,
    reader: Arc<KeyReader>,
    watcher: WatcherId,
    cursor: Option<Cursor>,
}

impl ReplyStream {
    /// The JSON with which [`StateClient::watch_from`](crate::state::StateClient::watch_from) would continue after the
    /// replies taken so far. `None` for a watch without a cursor.
    pub fn cursor(&self) -> Option<&str> {
        self.cursor.as_ref().map(Cursor::as_str)
    }

    /// Waits for the first event for as long as one read may take, and leaves it in the stream. Fails if the owner does
    /// not accept the request.
    pub(crate) async fn confirm(&mut self) -> Result<(), ServiceError> {
        let first = poll_fn(|context| {
            self.reader.watchers().peek(self.watcher, context.waker()).map_or(Poll::Pending, Poll::Ready)
        });

        let Ok(first) = tokio::time::timeout(self.hub.context.read_timeout, first).await else { return Ok(()) };

        match &first.event {
            ReplyEvent::Failed(error) if error.code == ErrorCode::BadRequest.as_str() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    pub(crate) fn poll_shared(&mut self, context: &Context<'_>) -> Poll<Arc<SharedEvent>> {
        let Some(taken) = self.reader.watchers().take(self.watcher, context.waker()) else { return Poll::Pending };

        if taken.needs_read {
            self.reader.needs_read.notify_one();
        }

        if let Some(continuation) = &taken.event.continuation {
            self.cursor = Some(continuation.cursor.clone());
        }

        Poll::Ready(taken.event)
    }
}

impl Stream for ReplyStream {
    type Item = ReplyEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<ReplyEvent>> {
        self.poll_shared(context).map(|shared| Some(shared.event.clone()))
    }
}

impl Drop for ReplyStream {
    fn drop(&mut self) {
        self.hub.unsubscribe(&self.reader, self.watcher);
    }
}

impl std::fmt::Debug for ReplyStream {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ReplyStream").field("key", &self.reader.key).finish_non_exhaustive()
    }
}
