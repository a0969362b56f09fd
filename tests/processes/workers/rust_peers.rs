//! A sidecar without state shares its ring with a program's own service.

use std::sync::Arc;

use nats_ring::{
    Bytes, ConnectOptions, Grant, NodeBuilder, NodeName, PartitionCount, Request, RingName, Service, ServiceError,
    async_trait,
};
use serde_json::json;

use super::fake_worker::FakeWorker;
use super::fixture::{LIMIT, WorkerRing, add};
use crate::common::nats_server::NatsServer;

/// Responds with the operation as it has arrived.
struct EchoOperation;

#[async_trait]
impl Service for EchoOperation {
    async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        nats_ring::json(&json!({ "operation": request.operation }))
    }
}

#[tokio::test]
async fn a_rust_owner_gets_the_bare_operation_and_its_reply_reaches_the_sidecars_caller() {
    let server = NatsServer::start();
    let nats = ConnectOptions::new([server.url()]);
    let builder = NodeBuilder::new(nats, RingName::new("billing").unwrap(), NodeName::new("rust").unwrap());
    let owner = builder.partitions(PartitionCount::new(1).unwrap()).start(Arc::new(EchoOperation)).await.unwrap();
    owner.call("k", "add", "").timeout(LIMIT).await.unwrap();

    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;
    let sidecar = billing.sidecar("w1", &worker.url, "--partitions 1");
    sidecar.wait_ready(LIMIT).await;

    assert_eq!(add(&sidecar, "k", 1).await.json(), json!({ "operation": "add" }));
}
