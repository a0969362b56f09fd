//! The Rust blocks of the README, the guides and the crate's front page in release 0.8, by source file. Each is wrapped
//! in a function, as rustdoc wraps it. They are compiled but not run.

fn readme_1() {
    use nats_ring::{BoxError, Bytes, Grant, Release, Request, Service, ServiceError, async_trait};
    struct Shard;

    #[async_trait]
    impl Service for Shard {
        async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
            Ok(println!("loading {} partitions", grants.len()))
        }
        async fn on_release(&self, grants: &[Grant], why: Release) -> Result<(), BoxError> {
            Ok(println!("releasing {} partitions: {why:?}", grants.len()))
        }
        async fn handle(&self, grant: &Grant, _: Request) -> Result<Bytes, ServiceError> {
            Ok(format!("served by the owner of partition {}", grant.partition).into())
        }
    }
}

fn guide_own_service_1() {
    use std::sync::Arc;
    use nats_ring::{BoxError, Bytes, Grant, Release, Request, Service, ServiceError, async_trait};
    use nats_ring::{ConnectOptions, Connections, NodeBuilder, NodeName, RingName};

    struct Greeter;

    #[async_trait]
    impl Service for Greeter {
        /// This node now owns the partitions. Load their state here; requests start afterwards.
        async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
            for grant in grants {
                println!("partition {} is ours at epoch {}", grant.partition, grant.epoch());
            }
            Ok(())
        }

        /// `Handoff`: still the owner, so flush now. `Lost`: another node may be the owner, so do not write.
        async fn on_release(&self, grants: &[Grant], why: Release) -> Result<(), BoxError> {
            println!("releasing {} partitions: {why:?}", grants.len());
            Ok(())
        }

        async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
            // Send `grant.token` with writes to an external store, which must reject older tokens.
            Ok(Bytes::from(format!("{} by epoch {}", request.operation, grant.epoch())))
        }
    }

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        // All nodes and clients in a process can share these connections.
        let nats = Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
        let greeters = RingName::new("greeters")?;
        let ring = NodeBuilder::new(&nats, greeters, NodeName::new("node-1")?).start(Arc::new(Greeter)).await?;
        // Routed to the key's owner. `.read()` marks the call as safe to retry.
        let reply = ring.call("user:1", "hello", "").read().await?;
        println!("{} replied: {:?}", reply.node, reply.payload);
        println!("{:?} owns user:2, here: {}", ring.node_for("user:2"), ring.owns_key("user:2"));
        ring.shutdown().await?; // hands off all partitions first
        Ok(())
    }
}

fn guide_stateful_workers_1() {
    use nats_ring::state::{StateHandler, Turn};
    use nats_ring::{Bytes, Request, ServiceError, async_trait};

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
}

fn front_page_1() {
    use nats_ring::{ConnectOptions, NodeBuilder, NodeName, RingName};

    fn example() -> Result<(), nats_ring::BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let node = NodeBuilder::new(nats, RingName::new("shop")?, NodeName::new("node-1")?);
    Ok(()) }
}

fn front_page_2() {
    async fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    let memory_bytes = 64 << 20;
    let cache = nats_ring::CacheNode::start(node, memory_bytes).await?;

    let stock = cache.map::<u32>("stock");
    stock.insert("tea", &12).await?;
    assert_eq!(stock.get("tea").await?, Some(12));
    Ok(()) }
}

fn front_page_3() {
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

fn front_page_4() {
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

fn front_page_5() {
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
