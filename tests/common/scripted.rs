//! A service whose plain requests say how it must respond.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)] // shared by tests

use std::sync::atomic::{AtomicUsize, Ordering};

use nats_ring::{Bytes, Grant, Request, Service, ServiceError, async_trait};
use tokio_util::sync::CancellationToken;

/// `echo` returns the request, `fail` returns it as an error, and `hold` returns it after `release`.
#[derive(Default)]
pub struct Scripted {
    held: AtomicUsize,
    released: CancellationToken,
}

impl Scripted {
    /// The number of `hold` requests that have arrived.
    pub fn held(&self) -> usize {
        self.held.load(Ordering::SeqCst)
    }

    pub fn release(&self) {
        self.released.cancel();
    }
}

#[async_trait]
impl Service for Scripted {
    async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        if request.operation == "fail" {
            return Err(ServiceError::bad_request(String::from_utf8_lossy(&request.payload)));
        }

        if request.operation == "hold" {
            self.held.fetch_add(1, Ordering::SeqCst);
            self.released.cancelled().await;
        }

        Ok(request.payload)
    }

    fn operations(&self) -> Vec<&'static str> {
        vec!["echo", "fail", "hold"]
    }
}
