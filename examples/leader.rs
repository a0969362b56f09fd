//! Runs a job on exactly one node, with a fencing token. The leader is the owner of a ring's only partition.
//!
//! Start NATS (`nats-server -c nats/single.conf`), then run this in two terminals, with different names:
//! ```sh
//! cargo run --example leader -- nats://localhost:4222 node-1
//! ```
//! Stop the leader with Ctrl-C, or kill it, and the other node takes over.
#![allow(clippy::print_stdout)]

use std::sync::Arc;
use std::time::Duration;

use nats_ring::{
    BoxError, Bytes, ConnectOptions, Grant, NodeBuilder, NodeName, PartitionCount, Release, Request, RingName, Service,
    ServiceError, async_trait,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

const JOB_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Leader {
    job: Mutex<Option<JoinHandle<()>>>,
}

async fn run_job(grant: Grant) {
    loop {
        // A node that cannot reach NATS is not current, and may become so again.
        if grant.is_current() {
            // The process can pause here until another node leads, so send the token with every write.
            println!("job ran at epoch {} with token {}", grant.epoch(), grant.token);
        }

        tokio::time::sleep(JOB_INTERVAL).await;
    }
}

impl Leader {
    /// Returns once the job has stopped.
    async fn stop_job(&self) {
        let Some(job) = self.job.lock().await.take() else { return };

        job.abort();
        let _ = job.await;
    }
}

#[async_trait]
impl Service for Leader {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        // The hook can be called again for the same grant.
        self.stop_job().await;

        let grant = grants.first().ok_or("no partition was granted")?;
        *self.job.lock().await = Some(tokio::spawn(run_job(grant.clone())));

        println!("now the leader");
        Ok(())
    }

    /// In a planned change, the next leader starts only after this has returned.
    async fn on_release(&self, _: &[Grant], reason: Release) -> Result<(), BoxError> {
        self.stop_job().await;

        println!("no longer the leader: {reason:?}");
        Ok(())
    }

    async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        Err(ServiceError::bad_request(format!("this service has no operation {}", request.operation)))
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let nats = arguments.next().ok_or("usage: leader NATS_URL NODE")?;
    let node = NodeName::new(arguments.next().ok_or("usage: leader NATS_URL NODE")?)?;

    let one = PartitionCount::new(1).ok_or("invalid partition count")?;
    let builder = NodeBuilder::new(ConnectOptions::new([nats]), RingName::new("leader")?, node).partitions(one);

    let mut terminate = signal(SignalKind::terminate())?;
    let ring = builder.start(Arc::new(Leader::default())).await?;

    ring.ready().await?;
    println!("joined the ring");

    tokio::select! {
        result = ring.wait() => return Ok(result?),
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }

    Ok(ring.shutdown().await?)
}
