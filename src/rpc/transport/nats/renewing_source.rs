//! A subscription on the data connection that is made again after the server has rejected or removed it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};

use super::{NatsBus, subscription};
use crate::rpc::wire::{BusError, Message, Source, Subscription};

/// Pause after a subscription could not be passed to the NATS client.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The arguments of a subscription.
#[derive(Clone)]
pub(super) struct Interest {
    pub(super) bus: NatsBus,
    pub(super) subject: String,
    pub(super) queue: Option<String>,
    pub(super) capacity: usize,
}

impl Interest {
    /// Subscribes on the data connection.
    pub(super) async fn subscribe(&self) -> Result<Subscription, BusError> {
        let requests = self.bus.connection.resubscribe_requests(&self.subject);
        let messages = self.subscribe_once().await?;
        let replacements = stream::unfold((requests, self.clone()), |(mut requests, interest)| async move {
            requests.next().await?;
            let messages = until_ok(|| interest.subscribe_once()).await;
            Some((messages, (requests, interest)))
        });

        let replacements = replacements.chain(stream::pending()).boxed();
        Ok(Box::new(RenewingSource { messages, replacements, keeps_bundles: false }))
    }

    async fn subscribe_once(&self) -> Result<Subscription, BusError> {
        subscription::open(&self.bus, &self.subject, self.queue.as_deref(), self.capacity).await
    }
}

/// Repeats `subscribe`, which fails only while the connection is down.
pub(super) async fn until_ok<F>(subscribe: impl Fn() -> F) -> Subscription
where
    F: Future<Output = Result<Subscription, BusError>>,
{
    loop {
        if let Ok(messages) = subscribe().await {
            return messages;
        }

        tokio::time::sleep(RETRY_DELAY).await;
    }
}

struct RenewingSource {
    messages: Subscription,
    /// Never ends.
    replacements: BoxStream<'static, Subscription>,
    keeps_bundles: bool,
}

impl Source for RenewingSource {
    fn let_go(&mut self, extra_messages: u64) {
        self.replacements = stream::pending().boxed();
        self.messages.let_go(extra_messages);
    }

    fn max_age(&self) -> Duration {
        self.messages.max_age()
    }

    fn keep_bundles(&mut self) {
        self.keeps_bundles = true;
        self.messages.keep_bundles();
    }
}

impl Stream for RenewingSource {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        loop {
            // Read the old subscription first, so that its buffered messages are not lost.
            if let Poll::Ready(message) = self.messages.poll_next_unpin(cx) {
                return Poll::Ready(message);
            }

            let Some(replacement) = ready!(self.replacements.poll_next_unpin(cx)) else { return Poll::Pending };

            self.messages = replacement;

            if self.keeps_bundles {
                self.messages.keep_bundles();
            }
        }
    }
}
