//! A NATS connection that bundles requests and responses by destination, by the rules of `src/connect/request/bundle`.
//!
//! Callers await their responses, so their number bounds the queues here.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use async_nats::{Client, Subject, Subscriber};
use bytes::Bytes;
use foldhash::fast::RandomState;
use futures::StreamExt;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use super::lock;
use super::wire::{self, Operation};
use crate::Done;

const FRAMES_MAX: usize = 64;
const BUNDLE_INITIAL_CAPACITY: usize = 1024;

pub(super) struct Connection {
    pub(super) client: Client,
    /// The subject on which each node receives requests.
    pub(super) nodes: Vec<Subject>,
    inbox: Subject,
    queue: Mutex<Vec<Bundle>>,
    queued: Notify,
    pending: Mutex<Pending>,
}

struct Bundle {
    destination: Subject,
    has_requests: bool,
    frames: usize,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct Pending {
    last_token: u64,
    callers: HashMap<u64, oneshot::Sender<Bytes>, RandomState>,
}

impl Connection {
    /// Connects, and adds the tasks that send and receive to `tasks`. They end only if they fail.
    pub(super) async fn open(nats: &str, nodes: usize, tasks: &mut JoinSet<Done>) -> Done<Arc<Self>> {
        let client = async_nats::connect(nats).await?;
        let inbox = Subject::from(format!("{}.answers", client.new_inbox()));
        let responses = client.subscribe(inbox.clone()).await?;

        let connection = Arc::new(Self {
            client,
            nodes: (0..nodes).map(|node| wire::subject(node, "call")).collect(),
            inbox,
            queue: Mutex::default(),
            queued: Notify::new(),
            pending: Mutex::default(),
        });

        tasks.spawn(Arc::clone(&connection).send_bundles());
        tasks.spawn(Arc::clone(&connection).receive_responses(responses));
        Ok(connection)
    }

    /// Sends a request to a node and awaits its response.
    pub(super) async fn request(&self, node: usize, operation: Operation, key: &[u8], value: &[u8]) -> Done<Bytes> {
        let (caller, response) = oneshot::channel();
        let token = {
            let Pending { last_token, callers } = &mut *lock(&self.pending);
            *last_token += 1;
            callers.insert(*last_token, caller);

            *last_token
        };

        self.enqueue(&self.nodes[node], true, token, &[&[operation as u8], operation.request_padding(), key, value]);
        Ok(response.await?)
    }

    pub(super) fn respond(&self, inbox: &Subject, token: u64, operation: Operation) {
        self.enqueue(inbox, false, token, &[operation.response()]);
    }

    fn enqueue(&self, destination: &Subject, has_requests: bool, token: u64, parts: &[&[u8]]) {
        let mut queue = lock(&self.queue);
        if queue.is_empty() {
            self.queued.notify_one();
        }

        let last = queue.iter().rposition(|bundle| bundle.destination == *destination);
        let index = last.filter(|index| queue[*index].frames < FRAMES_MAX).unwrap_or_else(|| {
            let bytes = Vec::with_capacity(BUNDLE_INITIAL_CAPACITY);
            queue.push(Bundle { destination: destination.clone(), has_requests, frames: 0, bytes });
            queue.len() - 1
        });

        queue[index].frames += 1;
        wire::add_frame(&mut queue[index].bytes, token, parts);
    }

    async fn send_bundles(self: Arc<Self>) -> Done {
        loop {
            self.queued.notified().await;

            // Lets the other runnable tasks add to the bundles first.
            tokio::task::yield_now().await;
            let bundles = std::mem::take(&mut *lock(&self.queue));
            for Bundle { destination, has_requests, bytes, .. } in bundles {
                match has_requests {
                    true => self.client.publish_with_reply(destination, self.inbox.clone(), bytes.into()).await?,
                    false => self.client.publish(destination, bytes.into()).await?,
                }
            }
        }
    }

    async fn receive_responses(self: Arc<Self>, mut responses: Subscriber) -> Done {
        while let Some(bundle) = responses.next().await {
            if let Some(status) = bundle.status {
                return Err(format!("the server responded with status {status}").into());
            }

            let mut pending = lock(&self.pending);
            for (token, response) in wire::frames(bundle.payload) {
                // An HTTP client may have disconnected.
                let _ = pending.callers.remove(&token).ok_or("a response has no request")?.send(response);
            }
        }

        Err("the connection was closed".into())
    }
}
