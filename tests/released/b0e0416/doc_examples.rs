//! The examples in the API documentation and the guides of release 0.4 that `cc91e76` lacks, by source file. They are
//! compiled but not run.

fn consumer_key_1() -> Result<(), nats_ring::BoxError> {
    use nats_ring::consumer::MessageKey;

    assert_eq!("token:2,3".parse::<MessageKey>()?, MessageKey::Tokens(vec![2, 3]));
    assert_eq!("json:customer.id".parse::<MessageKey>()?, MessageKey::JsonField("customer.id".into()));
    Ok::<(), nats_ring::BoxError>(())
}

fn consumer_options_1() -> Result<(), nats_ring::BoxError> {
    use nats_ring::consumer::StartPosition;

    assert_eq!("new".parse::<StartPosition>()?, StartPosition::New);
    assert_eq!("42".parse::<StartPosition>()?, StartPosition::Sequence(42));
    assert!(matches!("2026-01-31T08:00:00+01:00".parse()?, StartPosition::Time(_)));
    Ok::<(), nats_ring::BoxError>(())
}

fn consumer_options_2() {
    use nats_ring::consumer::{MessageKey, StreamOptions};

    let orders = StreamOptions::new("ORDERS").message_key(MessageKey::Tokens(vec![2])).dead_letter("dead.orders");
}

fn rpc_transport_mem_shaping_1() {
    use std::time::Duration;

    use nats_ring::testing::{LinkShape, TestRing};

    fn example(ring: &TestRing) {
    let slow = LinkShape::default().latency(Duration::from_millis(200)).bandwidth(20_000_000);
    ring.set_link_shape("node-1", slow, LinkShape::default());
    }
}

fn service_error_2() {
    let error = nats_ring::ServiceError::unknown_operation("sub", &["add", "get"]);
    assert_eq!(error.message, "unknown operation 'sub'; expected one of: add, get");
}

fn service_3() {
    use nats_ring::{Bytes, Request, ServiceError, json};

    fn execute(request: &Request) -> Result<Bytes, ServiceError> {
        match request.operation.as_str() {
            "sum" => json(&request.json::<Vec<f64>>()?.iter().sum::<f64>()),
            "echo" => Ok(request.payload.clone()),
            unknown => Err(ServiceError::unknown_operation(unknown, &["sum", "echo"])),
        }
    }
}

fn state_builder_1() {
    use nats_ring::consumer::StreamOptions;
    use nats_ring::state::{StateHandler, Stateful};
    async fn example(totals: impl StateHandler, node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    let ring = Stateful::new(totals).data_dir("data").consume(StreamOptions::new("ORDERS")).start(node).await?;
    Ok(()) }
}

fn state_client_1() {
    use std::sync::Arc;

    use nats_ring::state::StateClient;

    async fn example(ring: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
    let client = StateClient::new(Arc::new(ring));

    for summary in client.list("cart:", None, 100).await?.keys {
        println!("{}: {:?}", summary.key, client.get(&summary.key).await?);
    }

    client.delete("cart:7").await?;
    Ok(()) }
}

fn state_data_replies_1() {
    async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
    let id = nats_ring::state::request_id("order-7", "add", "visits")?;
    ring.call("visits", "add", "1").once_as(id).await?;
    Ok(()) }
}

fn state_1() {
    use nats_ring::state::{StateHandler, Stateful, Turn};
    use nats_ring::{Bytes, ConnectOptions, NodeBuilder, NodeName, Request, RingName, ServiceError, async_trait, json};

    struct Counter;

    #[async_trait]
    impl StateHandler for Counter {
        type State = i64;

        async fn call(&self, turn: &mut Turn<i64>, request: Request) -> Result<Bytes, ServiceError> {
            let count = turn.state().copied().unwrap_or(0) + request.json::<i64>()?;
            turn.set(count);

            json(&count)
        }
    }

    async fn example() -> Result<(), nats_ring::BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let node = NodeBuilder::new(nats, RingName::new("counters")?, NodeName::new("node-1")?);
    let ring = Stateful::new(Counter).start(node).await?;

    // `once` retries the call until it has an outcome, and it takes effect at most once.
    let count: i64 = ring.call("visits", "add", "2").once().await?.json()?;
    Ok(()) }
}

fn readme_1() {
    use nats_ring::{BoxError, Bytes, Grant, Release, Request, Service, ServiceError, async_trait};
    struct Worker;

    #[async_trait]
    impl Service for Worker {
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

mod guides_own_service_1 {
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

mod guides_own_service_2 {
    use std::time::Duration;
    use nats_ring::{BoxError, CacheNode, ConnectOptions, NodeBuilder, NodeName, ReplicatedMap, RingName};

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Session {
        user: String,
        visits: u32,
    }

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let nats = ConnectOptions::new(["nats://localhost:4222"]);
        let node = NodeBuilder::new(nats, RingName::new("sessions")?, NodeName::new("web-1")?);
        let node = CacheNode::start(node, 64 << 20).await?; // 64 MiB for entries and replicas
        let sessions: ReplicatedMap<Session> = node.map("session").with_ttl(Duration::from_secs(1800));

        sessions.insert("7", &Session { user: "ann".to_owned(), visits: 0 }).await?;
        // Compare-and-set: the closure runs again if another process changed the entry first.
        sessions.update("7", |session| session.map(|s| Session { visits: s.visits + 1, ..s })).await?;
        let session = sessions.get_and_touch("7").await?; // resets the TTL to 30 minutes
        if let Some(session) = session {
            println!("{} has {} visits", session.user, session.visits);
        }
        node.shutdown().await?; // hands off all partitions first
        Ok(())
    }
}

mod guides_own_service_3 {
    use std::sync::Arc;
    use nats_ring::cache::{CacheClient, Limits};
    use nats_ring::{BoxError, ConnectOptions, Connections, ReplicatedMap, RingClient, RingName};

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let nats = Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
        let client = RingClient::connect(&nats, RingName::new("cache-platform")?).await?;
        let cache = CacheClient::new(Arc::new(client), Limits::default());
        let names: ReplicatedMap<String> = ReplicatedMap::new(cache, "name");
        names.insert("7", &"Ann".to_owned()).await?;
        Ok(())
    }
}

mod guides_stateful_workers_1 {
    use nats_ring::state::{StateHandler, Stateful, Turn};
    use nats_ring::{BoxError, Bytes, ConnectOptions, NodeBuilder, NodeName, Request, RingName, ServiceError, async_trait};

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

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let nats = ConnectOptions::new(["nats://localhost:4222"]);
        let node = NodeBuilder::new(nats, RingName::new("totals")?, NodeName::new("node-1")?);
        let ring = Stateful::new(Counter).start(node).await?;

        let count: i64 = ring.call("visits", "add", "2").once().await?.json()?; // `once` retries through a failover
        println!("{count}");
        Ok(ring.shutdown().await?)
    }
}
