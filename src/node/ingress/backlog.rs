//! Consumes a node's own subject, and spreads a backlog of reads over other threads.
//!
//! All other messages are handled by the single consumer task, in arrival order.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::Fuse;
use futures::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::entrance::Ingress;
use crate::rpc::envelope::operation_of;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Message, Subscription};

/// Minimum number of worker threads for spreading. With fewer, the connection and this task already keep them all busy.
const MIN_THREADS_TO_SPREAD: usize = 3;
/// Number of reads that justifies spawning a task.
const GROUP_READS: usize = 16;
/// Limit on spawned groups per thread. Beyond it this task executes the reads itself, so the excess stays in the
/// bounded subscription.
const GROUPS_PER_THREAD: usize = 4;
/// Maximum number of messages taken per pass, which bounds how long a read waits for its group.
const MESSAGES_PER_PASS: usize = 256;

impl Ingress {
    /// Handles messages until the subscription ends.
    #[inline(never)] // With the box, this preserves the symbol that benches/table/cores.py looks for in profiles.
    pub(super) fn read_own(self: Arc<Self>, messages: Subscription) -> BoxFuture<'static, ()> {
        let threads = Handle::current().metrics().num_workers();
        let (mut messages, groups) = (messages.fuse(), Arc::new(Semaphore::new(threads * GROUPS_PER_THREAD)));
        Box::pin(async move {
            while let Some(message) = messages.next().await {
                self.handle_node_message(message).await;
                if threads >= MIN_THREADS_TO_SPREAD {
                    self.spread_backlog(&mut messages, &groups).await;
                }
            }
        })
    }

    async fn spread_backlog(self: &Arc<Self>, messages: &mut Fuse<Subscription>, groups: &Arc<Semaphore>) {
        let mut reads = Vec::new();
        for _ in 0..MESSAGES_PER_PASS {
            let Some(Some(message)) = messages.next().now_or_never() else { break };
            if self.is_read(&message) {
                reads.push(message)
            } else {
                self.handle_node_message(message).await
            }
            if reads.len() >= GROUP_READS
                && let Ok(permit) = Arc::clone(groups).try_acquire_owned()
            {
                let (ingress, group) =
                    (Arc::clone(self), std::mem::replace(&mut reads, Vec::with_capacity(GROUP_READS)));
                self.server.spawn(async move {
                    ingress.call_each(group).await;
                    drop(permit);
                });
            }
        }
        self.call_each(reads).await;
    }

    fn is_read(&self, message: &Message) -> bool {
        subject::last_token(&message.subject) == Intent::Call.token()
            && operation_of(&message.payload).is_some_and(|operation| self.service.only_reads(operation))
    }

    async fn call_each(&self, reads: Vec<Message>) {
        for read in reads {
            self.call(read, false).await;
        }
    }
}
