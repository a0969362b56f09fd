//! The examples in the API documentation and the guides of release 0.6 that earlier releases lack, by source file. They
//! are compiled but not run.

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

fn guides_stateful_workers_1() {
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

fn cache_client_operations_2() {
    async fn write_report(_: nats_ring::cache::Version) {}
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::cache::LockError> {
    use nats_ring::cache::LockOptions;

    let lock = cache.lock("lock:report".into(), LockOptions::default()).await?;
    tokio::select! {
        error = lock.lost() => return Err(error),
        () = write_report(lock.token()) => {}
    }
    lock.release().await
    }
}

fn state_client_2() {
    async fn example(client: nats_ring::state::StateClient) -> Result<(), nats_ring::BoxError> {
    for summary in client.list_failing("", None, 100).await?.keys {
        let report = client.inspect(&summary.key).await?;
        println!("{}: {:?} after {:?}", summary.key, report.waiting, report.turns);
    }

    client.set("cart:7", r#"{"items":[]}"#).await?;
    Ok(()) }
}

fn state_client_3() {
    use futures::StreamExt;
    use nats_ring::state::ReplyEvent;

    async fn example(client: nats_ring::state::StateClient) -> Result<(), nats_ring::BoxError> {
    let mut replies = client.watch("lobby", "messages", r#"{"last":20}"#).await?;

    while let Some(event) = replies.next().await {
        match event {
            ReplyEvent::Reply(json) => println!("{}", String::from_utf8_lossy(&json)),
            problem => eprintln!("{problem:?}"),
        }
    }
    Ok(()) }
}

fn state_turn_1() {
    fn transfer(turn: &mut nats_ring::state::Turn<i64>) {
    *turn.state_or_default() -= 5;
    turn.send("bob", "credit", "5");
    }
}
