//! The examples in the API documentation and the guides of release 0.5 that earlier releases lack, by source file. They
//! are compiled but not run.

fn lib_1() {
    use nats_ring::{ConnectOptions, NodeBuilder, NodeName, RingName};

    fn example() -> Result<(), nats_ring::BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let node = NodeBuilder::new(nats, RingName::new("shop")?, NodeName::new("node-1")?);
    Ok(()) }
}

fn lib_2() {
    async fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    let memory_bytes = 64 << 20;
    let cache = nats_ring::CacheNode::start(node, memory_bytes).await?;

    let stock = cache.map::<u32>("stock");
    stock.insert("tea", &12).await?;
    assert_eq!(stock.get("tea").await?, Some(12));
    Ok(()) }
}

fn lib_3() {
    use nats_ring::state::{StateHandler, Stateful, Turn};
    use nats_ring::{Bytes, Request, ServiceError, async_trait};

    struct Visits;

    #[async_trait]
    impl StateHandler for Visits {
        type State = u64;

        async fn call(&self, turn: &mut Turn<u64>, _: Request) -> Result<Bytes, ServiceError> {
            let count = turn.state().unwrap_or(&0) + 1;
            turn.set(count);

            Ok(count.to_string().into())
        }
    }

    async fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    let ring = Stateful::new(Visits).operations(["visit"]).start(node).await?;
    let reply = ring.call("home", "visit", "").await?;
    Ok(()) }
}

fn lib_4() {
    use nats_ring::consumer::{Consumer, Handler, StreamMessage};
    use nats_ring::{BoxError, Grant, async_trait};

    struct Billing;

    #[async_trait]
    impl Handler for Billing {
        async fn handle(&self, _: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
            println!("message {} for {}", message.sequence, message.key);
            Ok(())
        }
    }

    async fn example(node: nats_ring::NodeBuilder) -> Result<(), BoxError> {
    let ring = Consumer::new("ORDERS", Billing).start(node).await?;
    ring.wait().await?;
    Ok(()) }
}

fn lib_5() {
    use std::sync::Arc;

    use nats_ring::{Bytes, Grant, Request, Service, ServiceError, async_trait};

    struct Echo;

    #[async_trait]
    impl Service for Echo {
        async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
            Ok(request.payload)
        }
    }

    async fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    let ring = node.start(Arc::new(Echo)).await?;
    let reply = ring.call("user:1", "echo", "hello").await?;
    ring.shutdown().await?;
    Ok(()) }
}

fn state_builder_1() {
    use nats_ring::state::{StateHandler, Stateful, Turn};
    use nats_ring::{BoxError, Bytes, Request, ServiceError, async_trait};
    struct Counter;
    #[async_trait]
    impl StateHandler for Counter {
        type State = i64;
        async fn call(&self, turn: &mut Turn<i64>, request: Request) -> Result<Bytes, ServiceError> {
            let count = turn.state().unwrap_or(&0) + request.json::<i64>()?;
            turn.set(count);
            nats_ring::json(&count)
        }
    }
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn main() -> Result<(), BoxError> {
    // In a function with #[tokio::test(start_paused = true)]:
    let ring = nats_ring::testing::TestRing::builder().partitions(1).build();
    Stateful::new(Counter).start_in(&ring, "owner").await?;
    ring.settled().await;

    let survivor = Stateful::new(Counter).start_in(&ring, "survivor").await?;
    ring.settled().await;

    survivor.call("visits", "add", "2").once().await?;
    ring.crash("owner").await;
    ring.settled().await;

    let count: i64 = survivor.call("visits", "add", "1").once().await?.json()?;
    assert_eq!(count, 3);
    Ok(()) }
}
