//! While a partition changes owner, as during a drain, a full sync can ask a service that is not the owner for a
//! snapshot. Its refusal is no failure of the hook.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nats_ring::node::Event;
use nats_ring::service::Chunks;
use nats_ring::testing::TestRing;
use nats_ring::{BoxError, Bytes, ErrorCode, Grant, PartitionId, Request, Service, ServiceError, async_trait};

/// Fails its first snapshot with `code`.
struct FailsOnce {
    code: ErrorCode,
    has_failed: AtomicBool,
}

#[async_trait]
impl Service for FailsOnce {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn replicates(&self) -> bool {
        true
    }

    async fn copy_snapshot(&self, _: &Grant, _: usize) -> Result<Chunks, BoxError> {
        if self.has_failed.swap(true, Ordering::SeqCst) {
            return Ok(Box::pin(futures::stream::empty()));
        }

        Err(ServiceError::new(self.code, "no snapshot").into())
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_sync_that_the_service_refuses_as_unavailable_is_retried_without_a_hook_failure() {
    for (code, expected_hook_failures) in [(ErrorCode::Unavailable, 0), (ErrorCode::Internal, 1)] {
        let ring = TestRing::builder().partitions(1).build();
        let service = || Arc::new(FailsOnce { code, has_failed: AtomicBool::new(false) });
        let mut events = ring.add_node("a", service()).await.events();

        ring.settled().await;
        let learner = ring.add_node("b", service()).await;

        // `settled` does not wait for replicas, and the full sync is retried only after a backoff.
        while learner.replicas(PartitionId::new(0)).len() < 2 {
            assert!(ring.elapsed() < Duration::from_secs(60), "the full sync was not retried");
            ring.advance(Duration::from_millis(100)).await;
        }

        let events: Vec<_> = std::iter::from_fn(|| events.try_recv().ok()).collect();
        let count = |is_counted: fn(&Event) -> bool| events.iter().filter(|event| is_counted(event)).count();
        assert_eq!(count(|event| matches!(event, Event::CopyFailed { .. })), 1);
        assert_eq!(count(|event| matches!(event, Event::CopyDone { .. })), 1);
        assert_eq!(count(|event| matches!(event, Event::HookFailed { .. })), expected_hook_failures, "{code:?}");
    }
}
