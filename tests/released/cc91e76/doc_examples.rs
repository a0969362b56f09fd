//! The examples in the API documentation of release 0.3, by source file. They are compiled but not run.

fn admin_error_1() {
    use nats_ring::admin::AdminError;

    async fn example(admin: nats_ring::admin::Admin, node: nats_ring::NodeName) -> Result<(), nats_ring::BoxError> {
    match admin.cordon(&node).await {
        Ok(_) => println!("cordoned"),
        Err(AdminError::UnknownNode { known, .. }) => println!("choose one of {known:?}"),
        Err(error) => println!("{}: {error}", error.code()),
    }
    Ok(()) }
}

fn admin_handle_1() {
    use std::time::Duration;

    use nats_ring::admin::Admin;
    use nats_ring::{ConnectOptions, Connections, NodeName, RingName};

    async fn example() -> Result<(), nats_ring::BoxError> {
    let nats = Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
    let admin = Admin::open(nats.data(), &RingName::new("cache-platform")?).await?;
    admin.cordon(&NodeName::new("node-2")?).await?;
    for node in admin.overview(Duration::ZERO).await?.nodes {
        println!("{} owns {} partitions", node.node, node.owned);
    }
    Ok(()) }
}

fn admin_handle_2() {
    use nats_ring::PartitionId;

    use nats_ring::{BoxError, NodeName, admin::Admin};
    async fn example(admin: Admin, node: NodeName) -> Result<(), BoxError> {
    let change = admin.pin(PartitionId::new(7), &node).await?;
    for note in change.notes {
        println!("{note}"); // for example, that the node is offline
    }
    Ok(()) }
}

fn admin_handle_3() {
    use nats_ring::{BoxError, NodeName, admin::Admin};
    async fn example(admin: Admin, node: NodeName) -> Result<(), BoxError> {
    let preview = admin.plan_without(&node).await?;
    println!("{} partitions would move", preview.moves.len());
    for share in preview.nodes {
        println!("{}: {} -> {}", share.node, share.before, share.after);
    }
    Ok(()) }
}

fn admin_handle_4() {
    use nats_ring::{BoxError, NodeName, admin::Admin};
    async fn example(admin: Admin, node: NodeName) -> Result<(), BoxError> {
    let safety = admin.safe_to_stop(&node).await?;
    if !safety.safe {
        for reason in safety.reasons {
            println!("{}: {}", reason.code, reason.message);
        }
    }
    Ok(()) }
}

fn admin_types_1() {
    use std::time::Duration;

    use nats_ring::admin::NodeState;

    async fn example(admin: nats_ring::admin::Admin) -> Result<(), nats_ring::BoxError> {
    // Suspects are reported only if the leases are observed for long enough.
    for node in admin.overview(Duration::from_secs(3)).await?.nodes {
        if node.state == NodeState::Suspect {
            println!("{} is not renewing its lease", node.node);
        }
    }
    Ok(()) }
}

fn admin_types_2() {
    use nats_ring::admin::OwnershipState;

    async fn example(overview: nats_ring::admin::Overview) -> Result<(), nats_ring::BoxError> {
    for partition in &overview.partitions {
        if matches!(partition.state, OwnershipState::Orphaned | OwnershipState::Unowned) {
            println!("partition {} is not served", partition.partition);
        }
    }
    Ok(()) }
}

fn admin_types_3() {
    use futures::TryStreamExt;
    use nats_ring::admin::{DrainOptions, DrainStep};

    async fn example(admin: nats_ring::admin::Admin, node: nats_ring::NodeName) -> Result<(), nats_ring::BoxError> {
    let options = DrainOptions { for_good: true, ..DrainOptions::default() };
    let mut steps = admin.drain(&node, options).await?;
    while let Some(step) = steps.try_next().await? {
        if let DrainStep::Progress { left, of } = step {
            println!("{left} of {of} partitions remain");
        }
    }
    Ok(()) }
}

fn admin_types_4() {
    use futures::StreamExt;
    use nats_ring::admin::RingEvent;

    async fn example(admin: nats_ring::admin::Admin) -> Result<(), nats_ring::BoxError> {
    let mut events = admin.watch().await?;
    while let Some(event) = events.next().await {
        match event {
            RingEvent::MemberEvicted { node, .. } => println!("{node} failed"),
            RingEvent::PartitionOwned { partition, to, .. } => println!("{to} owns partition {partition}"),
            _ => {}
        }
    }
    Ok(()) }
}

fn cache_backing_backing_store_1() {
    use nats_ring::cache::{BackingStore, ContentType, Loader, NewEntry};
    use nats_ring::{BoxError, Bytes, async_trait};
    async fn select_pages(_: &[Bytes]) -> Result<HashMap<Bytes, Bytes>, BoxError> { unimplemented!() }
    use std::collections::HashMap;

    struct Pages;

    #[async_trait]
    impl Loader for Pages {
        async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
            let pages = select_pages(&keys).await?;
            let entry = |value| NewEntry { value, content_type: ContentType::TEXT, ttl: None };
            Ok(keys.iter().map(|key| pages.get(key).cloned().map(entry)).collect())
        }
    }
    let store = BackingStore::new(Pages).for_keys("page:");
}

fn cache_backing_backing_store_2() {
    async fn price_of(_: &str) -> std::io::Result<Option<f64>> { Ok(None) }
    async fn example(builder: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    use std::time::Duration;
    use nats_ring::{CacheNode, cache::BackingStore};

    let prices = BackingStore::of(|key: String| async move { price_of(&key).await })
        .for_keys("price:")
        .ttl(Duration::from_secs(60))
        .stale_if_error(Duration::from_secs(600));
    let node = CacheNode::start_backed_by(builder, 64 << 20, vec![prices]).await?;
    let price = node.cache().get("price:7".into()).await?.found; // a miss calls `price_of`
    Ok(()) }
}

fn cache_backing_writer_1() {
    use nats_ring::cache::{Version, WriteError, WriteFence, Writer, Written};
    struct Shop;
    struct Transaction;
    impl Shop {
        async fn raise_fence(&self, _: WriteFence) -> Result<Option<Version>, WriteError> { unimplemented!() }
        async fn transaction_if_current(&self, _: WriteFence) -> Result<Option<Transaction>, WriteError> { Ok(None) }
    }
    impl Transaction {
        fn set_price(&mut self, _: &[u8], _: Option<f64>) {}
        fn set_progress(&mut self, _: Version) {}
        async fn commit(self) -> Result<(), nats_ring::BoxError> { Ok(()) }
    }
    #[nats_ring::async_trait]
    impl Writer for Shop {
        async fn begin(&self, fence: WriteFence) -> Result<Version, WriteError> {
            self.raise_fence(fence).await?.ok_or(WriteError::Over) // `None` if a later epoch is stored
        }
        async fn write(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
            let mut transaction = self.transaction_if_current(fence).await?.ok_or(WriteError::Over)?;
            for (number, write) in writes.iter().enumerate() {
                let price = write.json().map_err(|error| WriteError::Refused { number, reason: error.to_string() })?;
                transaction.set_price(&write.key, price); // `None` deletes
                transaction.set_progress(write.version);
            }
            transaction.commit().await.map_err(WriteError::Failed)
        }
    }
}

fn cache_client_cache_client_1() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    use std::time::Duration;
    use nats_ring::types::Consistency;

    cache.set("user:1".into(), r#"{"name":"Ada"}"#.into(), Some(Duration::from_secs(60))).await?;
    if let Some(entry) = cache.get("user:1".into()).await?.found {
        println!("{:?} at version {}", entry.value, entry.version);
    }

    let durable = cache.clone().with_consistency(Consistency::Quorum);
    let orders = durable.increment("orders".into(), 1, None).await?.value;
    Ok(()) }
}

fn cache_client_load_1() {
    async fn build_report() -> std::io::Result<nats_ring::cache::NewEntry> { unimplemented!() }
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    use nats_ring::cache::LoadError;

    match cache.get_or_load("report:7".into(), build_report).await {
        Ok(entry) => println!("{} bytes", entry.value.len()),
        Err(LoadError::Load(error)) => eprintln!("cannot build the report: {error}"),
        Err(LoadError::Call(error)) => eprintln!("the cache failed: {error}"),
    }
    Ok(()) }
}

fn cache_client_operations_1() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), Box<dyn std::error::Error>> {
    async fn report() -> Result<String, std::io::Error> { Ok("{}".to_owned()) }
    use nats_ring::cache::{ContentType, NewEntry};
    let entry = cache
        .get_or_load("report:7".into(), || async {
            let value = report().await?.into();
            Ok::<_, std::io::Error>(NewEntry { value, content_type: ContentType::JSON, ttl: None })
        })
        .await?;
    Ok(()) }
}

fn cache_client_replicated_map_1() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    use std::time::Duration;
    use nats_ring::ReplicatedMap;

    let carts = ReplicatedMap::<Vec<String>>::new(cache, "carts").with_ttl(Duration::from_secs(3600));
    carts.insert("ada", &vec!["tea".to_owned()]).await?;
    carts.update("ada", |cart| Some([cart.unwrap_or_default(), vec!["milk".to_owned()]].concat())).await?;
    assert_eq!(carts.get("ada").await?.map(|cart| cart.len()), Some(2));
    Ok(()) }
}

fn cache_client_selection_1() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    use nats_ring::cache::Selection;

    let sessions = cache.count(&Selection::Prefix("session:".into())).await?;

    let tagged = cache.clone().with_tags(["catalogue"])?;
    tagged.set("price:7".into(), "12.5".into(), None).await?;
    cache.invalidate(&Selection::Tag("catalogue".to_owned())).await?;
    Ok(()) }
}

fn cache_client_selection_2() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    use nats_ring::cache::Selection;

    let mut page = cache.keys(&Selection::All, None, 1000).await?;
    let mut keys = page.keys;
    while let Some(cursor) = page.cursor {
        page = cache.keys(&Selection::All, Some(&cursor), 1000).await?;
        keys.extend(page.keys);
    }
    Ok(()) }
}

fn cache_client_watch_1() {
    async fn example(change: nats_ring::cache::EntryChange) -> Result<(), nats_ring::BoxError> {
    use nats_ring::cache::WatchFilter;

    let mut users = WatchFilter::default();
    users.prefix = Some("user:".to_owned());
    if users.covers(&change) {
        println!("a user may have changed at version {}", change.version);
    }
    Ok(()) }
}

fn cache_client_watch_2() {
    async fn example(node: nats_ring::CacheNode) -> Result<(), nats_ring::BoxError> {
    use nats_ring::cache::EntryEvent;

    let mut watch = node.watch().await?;
    while let Some(event) = watch.next().await {
        match event {
            EntryEvent::Changed(change) => println!("{} {:?}", change.event, change.key),
            EntryEvent::Missed => println!("changes were missed: reread what matters"),
            _ => {}
        }
    }
    Ok(()) }
}

fn cache_model_condition_1() {
    use nats_ring::cache::{Condition, Matching};

    // Write only if the key exists, like `If-Match: *`.
    let if_present = Condition { if_match: Some(Matching::Any), ..Condition::NONE };
    assert!(if_present.check(Some("4.17".parse().unwrap())).is_ok());
    assert!(if_present.check(None).is_err());
}

fn cache_model_condition_2() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    use nats_ring::cache::{Condition, ContentType, NewEntry};

    let paid = NewEntry { value: "paid".into(), content_type: ContentType::TEXT, ttl: None };
    // Compare-and-set: fails if another client writes the key after this read.
    let condition = match cache.get("order:7".into()).await?.found {
        Some(entry) => Condition::if_version(entry.version),
        None => Condition::if_absent(),
    };
    cache.put("order:7".into(), paid, condition).await?;
    Ok(())
    }
}

fn cache_model_content_type_1() {
    use nats_ring::cache::ContentType;

    let html = ContentType::new("text/html; charset=utf-8").unwrap();
    assert_eq!(html.as_str(), "text/html; charset=utf-8");
    assert!(!html.is_json());
    assert!(ContentType::new("application/problem+json").unwrap().is_json());
    assert!(ContentType::new("html").is_err());
}

fn cache_model_limits_1() {
    use nats_ring::cache::Limits;

    // For a NATS server that is configured with `max_payload: 64KB`.
    let limits = Limits::within_payload(64 * 1024);
    assert!(limits.max_value_bytes < 64 * 1024);
    assert!(limits.check_value(b"small").is_ok());
    assert_eq!(limits.check_value(&[0; 64 * 1024]).unwrap_err().code, "too_large");
}

fn cache_model_replies_1() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    use std::time::Duration;
    use nats_ring::cache::{Condition, ContentType, NewEntry};

    let page = NewEntry {
        value: "<h1>Hello</h1>".into(),
        content_type: ContentType::new("text/html")?,
        ttl: Some(Duration::from_secs(60)),
    };
    cache.put("page:home".into(), page, Condition::NONE).await?;
    Ok(())
    }
}

fn cache_model_replies_2() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    let reply = cache.get("user:1".into()).await?;
    match reply.found {
        Some(entry) => println!("{} bytes at version {}", entry.value.len(), entry.version),
        None => println!("not found on {}", reply.node),
    }
    Ok(())
    }
}

fn cache_model_replies_3() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    let reply = cache.set("user:1".into(), r#""Alice""#.into(), None).await?;
    let action = if reply.created { "created" } else { "replaced" };
    println!("{action} at version {}", reply.version);
    Ok(())
    }
}

fn cache_model_replies_4() {
    async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
    let reply = cache.inspect("user:1".into()).await?;
    println!("{} owns partition {}", reply.node, reply.partition);
    if let Some(info) = reply.found {
        println!("{} bytes, expires in {:?}", info.bytes, info.remaining_ttl);
    }
    Ok(())
    }
}

fn cache_service_cache_service_1() {
    use std::sync::Arc;
    use nats_ring::{NodeBuilder, NodeName, RingName, types::BootClock};
    async fn example(nats: nats_ring::Connections) -> Result<(), nats_ring::BoxError> {
    use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};

    let (name, limits) = (NodeName::new("node-1")?, Limits::within_payload(nats.max_payload()));
    let config = CacheConfig { memory_bytes: 64 << 20, max_value_bytes: limits.max_value_bytes, node: name.clone() };
    let service = Arc::new(CacheService::new(config, Arc::new(BootClock)));
    tokio::spawn(Arc::clone(&service).run_sweeper());

    let ring = NodeBuilder::new(&nats, RingName::new("shop")?, name).start(service).await?;
    ring.ready().await?;
    let cache = CacheClient::new(Arc::new(ring.clone()), limits);
    Ok(()) }
}

fn cache_storage_stats_1() {
    fn example(service: &nats_ring::cache::CacheService) {
    let stats = service.stats();
    println!("{} of {} bytes used", stats.bytes, stats.capacity_bytes);
    println!("{} entries owned, {} replicated", stats.owned.entries, stats.copied.entries);
    println!("hit rate: {:.1}%", 100.0 * stats.hit_rate);
    }
}

fn cache_node_1() {
    use nats_ring::{CacheNode, ConnectOptions, NodeBuilder, NodeName, RingName};

    async fn example() -> Result<(), nats_ring::BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let builder = NodeBuilder::new(nats, RingName::new("shop")?, NodeName::new("node-1")?);
    let node = CacheNode::start(builder, 64 << 20).await?;

    let stock = node.map::<u32>("stock");
    stock.insert("tea", &12).await?;
    assert_eq!(stock.get("tea").await?, Some(12));
    node.shutdown().await?;
    Ok(()) }
}

fn client_error_1() {
    use nats_ring::{ClientError, ConnectOptions, RingClient, RingName};

    async fn example() -> Result<(), nats_ring::BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    match RingClient::connect(nats, RingName::new("counters")?).await {
        Ok(client) => println!("{} partitions", client.partitions().get()),
        Err(ClientError::NoSuchRing { ring, .. }) => println!("start a node of {ring} first"),
        Err(error) => return Err(error.into()),
    }
    Ok(()) }
}

fn client_ring_client_1() {
    use nats_ring::{ConnectOptions, RingClient, RingName};

    async fn example() -> Result<(), nats_ring::BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let client = RingClient::connect(nats, RingName::new("counters")?).await?;
    let reply = client.call("user:1", "add", "1").await?;
    println!("{} responded with {:?}", reply.node, reply.payload);
    client.close().await;
    Ok(()) }
}

fn client_ring_client_2() {
    async fn example(client: nats_ring::client::RingClient) -> Result<(), nats_ring::rpc::CallError> {
    let count = client.call("user:1", "add", "1").await?;
    let seen = client.call("user:1", "get", "").read().await?;
    Ok(()) }
}

fn connect_connection_1() {
    use nats_ring::ConnectOptions;
    use nats_ring::connect::Connection;

    async fn example() -> Result<(), nats_ring::BoxError> {
    let connection = Connection::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
    println!("NATS {} accepts {} bytes", connection.server_version(), connection.max_payload());
    Ok(()) }
}

fn connect_options_error_1() {
    use nats_ring::{ConnectError, ConnectOptions, Connections};

    async fn example() -> Result<(), nats_ring::BoxError> {
    match Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await {
        Ok(connections) => println!("max_payload is {}", connections.max_payload()),
        Err(ConnectError::Unreachable { servers, .. }) => println!("{servers} is down: try again later"),
        Err(error) => return Err(error.into()),
    }
    Ok(()) }
}

fn connect_options_1() {
    use nats_ring::{ConnectOptions, Credentials};

    let mut options = ConnectOptions::new(["nats://localhost:4222"]);
    options.credentials = Credentials::UserPassword { user: "ring".into(), password: "secret".into() };
    assert_eq!(format!("{:?}", options.credentials), "user and password"); // never the secret
}

fn connect_options_2() {
    use std::time::Duration;

    use nats_ring::ConnectOptions;

    let options = ConnectOptions {
        name: "checkout".to_owned(),
        wait: Duration::from_secs(5),
        ..ConnectOptions::new(["nats://localhost:4222", "nats://localhost:4223"])
    };
    assert_eq!(options.servers.len(), 2);
}

fn connect_options_tls_1() {
    use nats_ring::ConnectOptions;
    use nats_ring::connect::Tls;

    let mut options = ConnectOptions::new(["tls://localhost:4222"]);
    options.tls = Tls {
        ca_file: Some("ca.pem".into()),
        client_certificate: Some(("client.pem".into(), "client-key.pem".into())),
        ..Tls::default()
    };
}

fn connect_pair_1() {
    use nats_ring::{ConnectOptions, Connections, RingClient, RingName};

    async fn example() -> Result<(), nats_ring::BoxError> {
    let connections = Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
    let orders = RingClient::connect(&connections, RingName::new("orders")?).await?;
    let sessions = RingClient::connect(&connections, RingName::new("sessions")?).await?;
    Ok(()) }
}

fn consumer_1() {
    use nats_ring::consumer::{Consumer, Handler, StreamMessage};
    use nats_ring::{BoxError, ConnectOptions, Grant, NodeBuilder, NodeName, RingName, async_trait};

    struct Billing;

    #[async_trait]
    impl Handler for Billing {
        async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
            Ok(println!("{}: message {} at epoch {}", message.key, message.sequence, grant.epoch()))
        }
    }

    async fn example() -> Result<(), BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let node = NodeBuilder::new(nats, RingName::new("billing")?, NodeName::new("w1")?);
    let ring = Consumer::new("ORDERS", Billing).start(node).await?;
    ring.wait().await?;
    Ok(()) }
}

fn consumer_setup_1() {
    use nats_ring::consumer::StreamSetup;

    async fn example(nats: nats_ring::Connections) -> Result<(), nats_ring::BoxError> {
    let plan = StreamSetup::new("ORDERS").subject("orders.{key}").plan(nats.data()).await?;
    println!("{:?}", plan.changes());
    plan.apply().await?;
    Ok(()) }
}

fn health_alert_1() {
    use nats_ring::health::AlertKind;

    async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
    for alert in ring.health().alerts {
        if alert.is_active() && alert.name == AlertKind::HotKey.name() {
            println!("{}", alert.detail);
        }
    }
    Ok(()) }
}

fn health_reports_1() {
    async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
    let health = ring.health();
    for alert in health.alerts.iter().filter(|alert| alert.is_active()) {
        println!("{}: {}; {}", alert.name, alert.detail, alert.hint);
    }
    for load in &health.load {
        println!("{} uses {:.0}% of its CPU", load.node, load.cpu * 100.0);
    }
    Ok(()) }
}

fn health_rules_1() {
    use nats_ring::health::Vitals;

    // In `Service::vitals`:
    let mut vitals = Vitals::default();
    vitals.entries = 1200;
    vitals.hottest = Some(("user:1".to_owned(), 2500));
}

fn http_introspection_front_1() {
    use std::sync::Arc;

    use nats_ring::http::front::{CacheNodeView, CacheQueries, RequestCounter, count_events, queries};
    use nats_ring::metrics::Metrics;

    use nats_ring::{BoxError, NodeBuilder, cache::CacheService};
    async fn example(builder: NodeBuilder, cache: Arc<CacheService>) -> Result<(), BoxError> {
    let metrics = Arc::new(Metrics::new(&["get", "set", "delete"]));
    let builder = builder.queries(queries()).observer(Arc::new(RequestCounter(metrics.clone())));
    let ring = builder.start(cache.clone()).await?;
    ring.answer_queries(Arc::new(CacheQueries { cache: cache.clone(), metrics: metrics.clone() }));
    tokio::spawn(count_events(&ring, metrics.clone()));
    let view = CacheNodeView { ring, cache, metrics }; // for `AppState::new`
    Ok(()) }
}

fn http_protocol_limits_1() {
    use std::time::Duration;

    use nats_ring::http::RequestLimits;

    let limits = RequestLimits { body_timeout: Duration::from_secs(2), ..RequestLimits::default() };
    assert_eq!(limits.request_timeout, Duration::from_secs(20));
}

fn http_router_browser_1() {
    use nats_ring::http::BrowserPolicy;

    fn example(routes: axum::Router) -> Result<(), nats_ring::BoxError> {
    let policy = BrowserPolicy::default().allow_origin("https://shop.example")?.allow_host("cache.example")?;
    let routes = policy.protect(routes);
    Ok(()) }
}

fn http_router_routes_1() {
    use std::sync::Arc;

    use nats_ring::http::{AppState, ConnectionLimits, RequestLimits, app, bind, serve};

    use nats_ring::{BoxError, cache::CacheClient, http::front::CacheNodeView};
    async fn example(view: CacheNodeView, cache: CacheClient) -> Result<(), BoxError> {
    let state = AppState::new(cache, Arc::new(view), RequestLimits::default());
    let routes = axum::Router::new().nest("/cache", app(state));
    let listener = bind("127.0.0.1:8080".parse()?).await?;
    let shutdown = std::future::pending();
    serve(listener, routes, ConnectionLimits::default(), shutdown).await;
    Ok(()) }
}

fn http_server_listener_1() {
    use nats_ring::http::{BindError, bind};

    async fn example() -> Result<(), nats_ring::BoxError> {
    let listener = match bind("127.0.0.1:8080".parse()?).await {
        Err(BindError::Taken { .. }) => bind("127.0.0.1:0".parse()?).await?, // any free port
        result => result?,
    };
    Ok(()) }
}

fn http_server_listener_2() {
    use std::time::Duration;

    use nats_ring::http::ConnectionLimits;

    let limits = ConnectionLimits { drain_timeout: Duration::from_secs(5), ..ConnectionLimits::default() };
    assert_eq!(limits.connections_max, 4096);
}

fn http_server_listener_3() {
    use nats_ring::http::{ConnectionLimits, ServeEnd, serve};

    async fn example(listener: tokio::net::TcpListener, routes: axum::Router) -> Result<(), nats_ring::BoxError> {
    let shutdown = std::future::pending();
    match serve(listener, routes, ConnectionLimits::default(), shutdown).await {
        ServeEnd::Drained => println!("all requests completed"),
        ServeEnd::Cut => println!("some requests were still running"),
    }
    Ok(()) }
}

fn journal_query_1() {
    use std::time::{Duration, SystemTime};

    use nats_ring::journal::JournalQuery;

    let yesterday = SystemTime::now() - Duration::from_secs(24 * 60 * 60);
    let failures = JournalQuery::default().since(yesterday).of_type("node.failed").limit(100);
}

fn journal_reader_1() {
    use nats_ring::RingName;
    use nats_ring::journal::{Journal, JournalQuery};

    async fn example(nats: nats_ring::Connections) -> Result<(), nats_ring::BoxError> {
    let journal = Journal::of(nats.data(), &RingName::new("cache-platform")?);
    let mut query = JournalQuery::default().of_type("node");
    loop {
        let page = journal.read(&query).await?;
        for entry in &page.entries {
            println!("{} {} {}", entry.at, entry.kind, entry.node);
        }
        let Some(cursor) = page.cursor else { break };
        query = query.after(cursor);
    }
    Ok(()) }
}

fn lib_1() {
    use std::sync::Arc;

    use nats_ring::{BoxError, Bytes, ConnectOptions, Grant, NodeBuilder, NodeName, Release, Request, RingName};
    use nats_ring::{Service, ServiceError, async_trait};

    struct Echo;

    #[async_trait]
    impl Service for Echo {
        async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
            Ok(()) // load the state of these partitions
        }
        async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
            Ok(()) // flush or drop their state
        }
        async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
            Ok(request.payload) // runs on the key's owner
        }
    }

    async fn example() -> Result<(), BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let node = NodeBuilder::new(nats, RingName::new("echoes")?, NodeName::new("node-1")?);
    let ring = node.start(Arc::new(Echo)).await?;
    let reply = ring.call("user:1", "echo", "hello").await?;
    ring.shutdown().await?;
    Ok(()) }
}

fn metrics_recorder_1() {
    use std::sync::Arc;

    use nats_ring::http::front::count_events;
    use nats_ring::metrics::Metrics;

    async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
    let metrics = Arc::new(Metrics::new(&["get", "set", "delete"]));
    tokio::spawn(count_events(&ring, metrics.clone()));
    Ok(()) }
}

fn node_base_parts_1() {
    use nats_ring::node::InitialRingSettings;
    use nats_ring::types::{Consistency, Factor};

    fn example(node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    let node = node.initial_settings(InitialRingSettings {
        replicas: Some(Factor::new(5)?),
        consistency: Some(Consistency::Quorum),
        ..InitialRingSettings::default()
    });
    Ok(()) }
}

fn node_base_parts_2() {
    use nats_ring::node::FullSyncLimits;

    fn example(node: nats_ring::NodeBuilder) {
    // Leave most of a slow link to requests.
    let limits = FullSyncLimits { parallel: 2, bytes_per_second: 20_000_000 };
    let node = node.full_sync_limits(limits);
    }
}

fn node_base_parts_3() {
    use std::time::Duration;

    use nats_ring::node::RejoinSettings;

    fn example(node: nats_ring::NodeBuilder) {
    // Save the replicas on shutdown, and allow two minutes for the restart.
    let node = node.rejoin_settings(RejoinSettings {
        keep: Some("/var/lib/my-service".into()),
        delay: Duration::from_secs(120),
        ..RejoinSettings::default()
    });
    }
}

fn node_base_status_1() {
    use nats_ring::node::Phase;

    fn example(ring: nats_ring::Ring) {
    match ring.status().phase {
        Phase::Active => println!("serving"),
        Phase::Draining | Phase::Left => println!("shutting down"),
        phase => println!("{}", phase.as_str()),
    }
    }
}

fn node_base_status_2() {
    use nats_ring::node::PartitionState;

    fn example(ring: nats_ring::Ring) {
    for status in ring.status().partitions {
        if matches!(status.state, PartitionState::Unowned | PartitionState::Orphaned) {
            println!("partition {} needs an owner", status.partition);
        }
    }
    }
}

fn node_base_status_3() {
    fn example(ring: nats_ring::Ring) {
    let status = ring.status();
    println!("{} owns {} of {} partitions", status.node, status.owned(), status.partitions.len());
    for member in &status.members {
        println!("{} is {}", member.node, member.state);
    }
    for partition in status.partitions.iter().filter(|partition| partition.under_replicated) {
        println!("partition {} has only {:?}", partition.partition, partition.replicas);
    }
    }
}

fn node_driver_runner_1() {
    use nats_ring::NodeError;

    async fn example(ring: nats_ring::Ring) {
    match ring.wait().await {
        Ok(()) => println!("left the ring"),
        Err(NodeError::NameLive { holder }) => eprintln!("{} is already running", holder.node),
        Err(error) => eprintln!("the node stopped: {error}"),
    }
    }
}

fn node_handle_builder_1() {
    use std::sync::Arc;
    use nats_ring::{NodeBuilder, Service, StartError};
    async fn example(node: NodeBuilder, service: Arc<dyn Service>) {
    match node.start(service).await {
        Ok(ring) => println!("started {}", ring.name()),
        Err(StartError::Connect(error)) => eprintln!("check the NATS servers: {error}"),
        Err(error) => eprintln!("cannot start: {error}"),
    }
    }
}

fn node_handle_builder_2() {
    use nats_ring::{ConnectOptions, NodeBuilder, NodeName, PartitionCount, RingName};

    async fn example(service: std::sync::Arc<dyn nats_ring::Service>) -> Result<(), nats_ring::BoxError> {
    let nats = ConnectOptions::new(["nats://localhost:4222"]);
    let ring = NodeBuilder::new(nats, RingName::new("orders")?, NodeName::new("node-1")?)
        .zone(Some("rack-1".to_owned()))
        .partitions(PartitionCount::new(128).ok_or("invalid partition count")?)
        .start(service)
        .await?;
    ring.ready().await?;
    Ok(()) }
}

fn node_handle_queries_1() {
    use std::sync::Arc;
    use nats_ring::{BoxError, Bytes, NodeBuilder, Ring, Service, ServiceError};
    struct Owned;

    impl nats_ring::node::Queries for Owned {
        fn answer(&self, ring: &Ring, _query: &str, _payload: &[u8]) -> Result<Bytes, ServiceError> {
            Ok(ring.status().owned().to_string().into())
        }
    }

    async fn example(node: NodeBuilder, service: Arc<dyn Service>) -> Result<(), BoxError> {
    let ring = node.queries(vec!["owned"]).start(service).await?;
    ring.answer_queries(Arc::new(Owned));
    Ok(()) }
}

fn node_handle_ring_1() {
    async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
    ring.ready().await?;
    println!("partition {} is local: {}", ring.partition_for("user:1"), ring.owns_key("user:1"));

    // Runs on the key's owner, whichever node that is.
    let reply = ring.call("user:1", "add", "1").await?;

    // Hands off this node's partitions, then leaves.
    ring.shutdown().await?;
    Ok(()) }
}

fn node_handle_ring_2() {
    fn example(ring: nats_ring::Ring) {
    let weak = ring.downgrade();
    tokio::spawn(async move {
        while let Some(owned) = weak.upgrade().map(|ring| ring.status().owned()) {
            println!("{owned} partitions");
            tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        }
    });
    }
}

fn node_handle_ring_3() {
    async fn example(ring: nats_ring::node::Ring) -> Result<(), nats_ring::rpc::CallError> {
    let count = ring.call("user:1", "add", "1").await?;
    let seen = ring.call("user:1", "get", "").read().await?;
    Ok(()) }
}

fn node_handle_ring_4() {
    fn example(ring: nats_ring::Ring) {
    for partition in ring.shape().partitions.ids() {
        println!("{partition}: {:?}", ring.replicas(partition));
    }
    }
}

fn node_membership_meta_1() {
    use nats_ring::node::MetaError;
    use nats_ring::{NodeError, StartError};

    async fn example(node: nats_ring::NodeBuilder, service: std::sync::Arc<dyn nats_ring::Service>) {
    let started = node.start(service).await;
    if let Err(StartError::Node(NodeError::Meta(MetaError::Disagrees { what, ring, .. }))) = started {
        eprintln!("set {what} to {ring}");
    }
    }
}

fn ring_event_1() {
    use nats_ring::{Event, ring::Origin};

    fn log(event: &Event) {
        if let Event::Owned { partition, origin: Origin::Takeover, .. } = event {
            println!("took over partition {partition} from a failed node");
        }
    }
}

fn ring_event_2() {
    use nats_ring::{Event, ring::MemberChange};

    fn log(event: &Event) {
        if let Event::Member { node, change: MemberChange::Joined } = event {
            println!("{node} joined the ring");
        }
    }
}

fn ring_event_3() {
    use nats_ring::{Event, ring::ReservationEnd};

    fn log(event: &Event) {
        if let Event::PlacesEnded { node, end: ReservationEnd::GivenUp } = event {
            println!("the replicas of {node} are being reassigned");
        }
    }
}

fn ring_event_4() {
    use nats_ring::{Event, ring::RemovalReason};

    fn log(event: &Event) {
        if let Event::ReplicaRemoved { partition, node, why: RemovalReason::Silent } = event {
            println!("{node} stopped replicating partition {partition}");
        }
    }
}

fn ring_event_5() {
    use nats_ring::Event;

    fn describe(event: &Event) -> Option<String> {
        match event {
            Event::Owned { partition, epoch, .. } => Some(format!("serving {partition} at epoch {epoch}")),
            Event::LeaseLost { reason } => Some(format!("lease lost: {reason}")),
            _ => None,
        }
    }

    let event = Event::LeaseLost { reason: "evicted".to_owned() };
    assert_eq!(describe(&event).as_deref(), Some("lease lost: evicted"));
}

fn ring_settings_1() {
    use std::time::Duration;

    use nats_ring::Timing;

    let defaults = Timing::for_lease(Duration::from_secs(3));
    let timing = Timing { parallel_moves: 8, hook_limit: Duration::from_secs(60), ..defaults };
    assert_eq!(timing.lease, Duration::from_secs(3));
}

fn rpc_router_routed_call_1() {
    use std::time::Duration;

    async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
    // A write that the service deduplicates, so that it is safe to retry.
    client.call("user:1", "add", "1").once().await?;

    // A read with its own time limit.
    let reply = client.call("user:1", "get", "").read().timeout(Duration::from_secs(1)).await?;
    Ok(()) }
}

fn rpc_server_observer_1() {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use nats_ring::rpc::server::RequestObserver;

    struct ErrorCount(AtomicU64);

    impl RequestObserver for ErrorCount {
        fn answered(&self, _operation: &str, code: &str, _elapsed: Duration) {
            self.0.fetch_add(u64::from(code != "ok"), Ordering::Relaxed);
        }
    }
}

fn rpc_server_parts_1() {
    use nats_ring::rpc::server::ServerLimits;

    // Reject requests early during a handoff.
    let limits = ServerLimits { parked: 16, ..ServerLimits::default() };
    assert_eq!(limits.running, 16_384);
}

fn rpc_server_response_1() {
    use nats_ring::rpc::server::Refusal;

    let rejection = Refusal::Overloaded("too many requests".to_owned());
    assert_eq!(rejection.code(), "overloaded");
    assert_eq!(rejection.message(), "too many requests");
}

fn rpc_trace_1() {
    use nats_ring::rpc::traced;

    async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".to_owned();
    let reply = traced(Some(traceparent), async { client.call("user:1", "get", "").await }).await?;
    Ok(()) }
}

fn rpc_trace_2() {
    if let Some(traceparent) = nats_ring::rpc::current_trace() {
        println!("handling a request of trace {traceparent}");
    }
}

fn rpc_trace_span_1() {
    fn example(provider: opentelemetry_sdk::trace::SdkTracerProvider) {
    opentelemetry::global::set_tracer_provider(provider);
    nats_ring::rpc::record_spans();
    }
}

fn rpc_transport_mem_delivery_1() {
    use std::time::Duration;

    use nats_ring::testing::{BusFaults, TestRing};

    fn example(ring: &TestRing) {
    ring.set_bus_faults(BusFaults { delay: Duration::from_millis(20), loss: 0.01, ..BusFaults::default() });
    }
}

fn rpc_wire_call_1() {
    async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
    let reply = client.call("user:1", "get", "").read().await?;
    let count: u64 = reply.json()?;
    println!("{count}, from {} at epoch {}", reply.node, reply.epoch);
    Ok(()) }
}

fn rpc_wire_call_2() {
    use nats_ring::CallError;

    async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
    match client.call("user:1", "add", "1").await {
        Ok(reply) => println!("added on {}", reply.node),
        Err(CallError::Unknown { .. }) => println!("may have been added: check before retrying"),
        Err(error) if error.is_retryable() => println!("not added: retry soon"),
        Err(error) => println!("failed with {}: {error}", error.code()),
    }
    Ok(()) }
}

fn rpc_wire_call_3() {
    use std::time::Duration;

    use nats_ring::Caller;
    use nats_ring::rpc::{CallOptions, Resend};

    async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
    let options = CallOptions { timeout: Duration::from_secs(1), resend: Resend::Read };
    let reply = client.call_with("user:1".into(), "get", "".into(), options).await?;
    Ok(()) }
}

fn rpc_wire_call_4() {
    use nats_ring::rpc::{OneCall, READ_TIMEOUT, Resend};
    use nats_ring::{Bytes, Caller};

    async fn example(client: nats_ring::RingClient) -> Result<(), nats_ring::BoxError> {
    let get = |key: &'static str| OneCall {
        key: key.into(),
        partition: None,
        operation: "get".to_owned(),
        payload: Bytes::new(),
        resend: Resend::Read,
    };
    let results = client.call_many(vec![get("user:1"), get("user:2")], READ_TIMEOUT).await;
    Ok(()) }
}

fn rpc_wire_call_5() {
    use nats_ring::rpc::WRITE_TIMEOUT;
    use nats_ring::{Bytes, CallError, Caller};

    async fn increment(caller: &dyn Caller, key: Bytes) -> Result<u64, CallError> {
        caller.call(key, "add", Bytes::from("1"), WRITE_TIMEOUT).await?.json()
    }
}

fn service_change_log_1() {
    use nats_ring::service::{ChangeLog, ReplicatedChange};
    use nats_ring::types::{BootClock, Clock, Consistency, Version};
    use nats_ring::{Bytes, ErrorCode, ServiceError};
    async fn example(log: &dyn ChangeLog, version: Version, body: Bytes) -> Result<(), ServiceError> {
    if !log.copies().suffice_for(Consistency::Quorum) {
        return Err(ServiceError::new(ErrorCode::NotEnoughReplicas, "too few replicas are in sync"));
    }
    // Apply the write and append it under the partition's lock.
    log.append(ReplicatedChange { version, made: BootClock.now(), body });
    // Release the lock, and wait for the replicas before responding.
    let committed = log.committed(version).await;
    let replicas = committed.map_err(|error| ServiceError::new(ErrorCode::Unknown, error.to_string()))?;
    // Replicas may have left the in-sync set during the wait.
    if !replicas.suffice_for(Consistency::Quorum) {
        return Err(ServiceError::new(ErrorCode::Unknown, "the write reached too few replicas"));
    }
    Ok(()) }
}

fn service_error_1() {
    use nats_ring::ServiceError;

    fn withdraw(balance: u64, payload: &[u8]) -> Result<u64, ServiceError> {
        let amount: u64 = std::str::from_utf8(payload)?.parse().map_err(ServiceError::bad_request)?;
        balance.checked_sub(amount).ok_or_else(|| ServiceError::new("insufficient_funds", "the balance is too low"))
    }

    assert_eq!(withdraw(10, b"3"), Ok(7));
    assert_eq!(withdraw(10, b"three").unwrap_err().code, "bad_request");
    assert_eq!(withdraw(10, b"30").unwrap_err().code, "insufficient_funds");
}

fn service_grant_1() {
    use nats_ring::{BoxError, FencingToken, Grant, PartitionId};
    async fn run_next_job(_: PartitionId, _: &FencingToken) -> Result<(), BoxError> { Ok(()) }
    async fn run_jobs(grant: Grant) -> Result<(), BoxError> {
        while grant.is_current() {
            // The database checks the token, in case ownership has moved since the line above.
            run_next_job(grant.partition, &grant.token).await?;
        }
        Ok(())
    }
}

fn service_journal_buffer_1() {
    use nats_ring::service::JournalBuffer;
    use serde_json::json;

    /// `journal` is the buffer that the service received in `Service::note_in`.
    fn report_failure(journal: &JournalBuffer, queue: &str, job: u64) {
        journal.count("job.failed", queue, || json!({ "queue": queue, "first_job": job }));
    }
}

fn service_1() {
    use nats_ring::{BoxError, Grant, Release};
    struct Buffers;
    impl Buffers {
    async fn flush(&self, _: &[Grant]) -> Result<(), BoxError> { Ok(()) }
    // In `impl Service`:
    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        match reason {
            Release::Handoff => self.flush(grants).await,
            Release::Lost => Ok(()), // another node may already be writing
        }
    }
    }
}

fn service_2() {
    use nats_ring::{Bytes, Form, Request};

    fn encode_count(request: &Request, count: u64) -> Bytes {
        match request.form {
            Form::Plain => count.to_string().into(),
            Form::Native => count.to_le_bytes().to_vec().into(),
        }
    }
}

fn service_3() {
    use nats_ring::{Bytes, Request, ServiceError, json};

    fn execute(request: &Request) -> Result<Bytes, ServiceError> {
        match request.operation.as_str() {
            "sum" => json(&request.json::<Vec<f64>>()?.iter().sum::<f64>()),
            "echo" => Ok(request.payload.clone()),
            unknown => Err(ServiceError::bad_request(format!("unknown operation '{unknown}'"))),
        }
    }
}

mod service_4 {
    fn main() -> Result<(), nats_ring::BoxError> {
    let response = nats_ring::json(&["a", "b"])?;
    assert_eq!(response, r#"["a","b"]"#);
    Ok(()) }
}

fn service_5() {
    use nats_ring::service::Memory;

    struct Sessions { limit_bytes: u64, evictions: u64 }
    impl Sessions {
    // In `impl Service`:
    fn memory(&self) -> Option<Memory> {
        Some(Memory { bound_bytes: self.limit_bytes, evicted: self.evictions })
    }
    }
}

fn service_6() {
    use nats_ring::{Bytes, Chunks};

    /// Splits encoded state, as `Service::snapshot` must. `Service::restore` receives the chunks in order.
    fn split(state: &[u8], max_bytes: usize) -> Chunks {
        let chunks: Vec<_> = state.chunks(max_bytes).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
        Box::pin(futures::stream::iter(chunks))
    }
}

fn service_7() {
    use nats_ring::{Bytes, Grant, Request, Service, ServiceError, async_trait};

    struct Greeter;

    #[async_trait]
    impl Service for Greeter {
        async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
            let name: String = request.json()?;
            nats_ring::json(&format!("hello {name}, from the owner of partition {}", grant.partition))
        }
    }
}

fn sql_database_1() {
    async fn example(builder: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
    use nats_ring::sql::{Database, Rows};
    use nats_ring::{CacheNode, cache::BackingStore};

    let database = Database::open("postgres://app@localhost/shop", 4).await?;
    let rows = Rows::of_table("carts", "id").value("contents").with_prefix("cart:");
    let (loader, writer) = (database.load(&rows)?, database.write(&rows)?);
    writer.check().await?;

    let carts = BackingStore::new(loader).for_keys("cart:").write_through(writer);
    let node = CacheNode::start_backed_by(builder, 64 << 20, vec![carts]).await?;
    Ok(()) }
}

fn sql_model_error_1() {
    async fn example(loader: nats_ring::sql::RowLoader) -> Result<(), nats_ring::BoxError> {
    use nats_ring::sql::CheckError;

    match loader.check().await {
        Ok(()) => {}
        Err(CheckError::Away(reason)) => eprintln!("starting although the database is unavailable: {reason}"),
        Err(CheckError::Wrong(reason)) => return Err(reason.into()),
    }
    Ok(()) }
}

fn sql_model_rows_1() {
    use nats_ring::sql::Rows;

    // The key `user:7` holds the row whose `id` is 7, as a JSON object.
    let users = Rows::of_table("users", "id").with_prefix("user:");
    // One column as the value. Only this form can also be written.
    let carts = Rows::of_table("carts", "id").value("contents").with_prefix("cart:");
    // The first row of a query.
    let totals = Rows::of_query("SELECT sum(price) AS total FROM orders WHERE customer = $1").with_prefix("total:");
}

fn sql_writer_1() {
    async fn example(writer: nats_ring::sql::RowWriter) -> Result<(), nats_ring::BoxError> {
    for row in writer.refused().await? {
        eprintln!("{} was rejected at {}: {}", row.key, row.at, row.reason);
        writer.forget_refused(&row.key).await?;
    }
    Ok(()) }
}

fn testing_builder_1() {
    use std::sync::Arc;
    use std::time::Duration;
    use nats_ring::testing::*;
    async fn example(service: Arc<dyn nats_ring::Service>) {
    let ring = TestRing::builder()
        .partitions(4)
        .lease(Duration::from_secs(1))
        .seed(42) // another seed orders concurrent events differently
        .build();
    ring.add_node("node-1", service).await;
    }
}

fn testing_builder_2() {
    use std::sync::Arc;
    use std::time::Duration;
    use nats_ring::testing::*;
    async fn example(ring: TestRing, service: Arc<dyn nats_ring::Service>) {
    let node = TestNode::new("node-1")
        .zone("rack-a")
        .weight(2) // twice the default share of partitions
        .clock_rate(1.04);
    ring.add_node(node, service).await;
    }
}

fn testing_faults_1() {
    use std::sync::Arc;
    use std::time::Duration;
    use nats_ring::testing::*;
    async fn example(ring: TestRing) {
    ring.set_store_faults(StoreFaults { write_lost: 0.05, write_unanswered: 0.05, ..StoreFaults::default() });
    ring.advance(Duration::from_secs(60)).await;
    ring.set_store_faults(StoreFaults::default());
    ring.settled().await;
    println!("{} writes were lost", ring.fault_counts()[&FaultKind::WriteLost]);
    }
}

fn testing_link_1() {
    use std::sync::Arc;
    use std::time::Duration;
    use nats_ring::testing::*;
    async fn example(ring: TestRing) {
    // The node still receives, but its heartbeats are lost.
    ring.set_link("node-1", Link::Mute);
    ring.settled().await; // the other nodes have taken over
    ring.set_link("node-1", Link::Up);
    ring.settled().await; // it has rejoined
    }
}

mod testing_1 {
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use nats_ring::testing::TestRing;
    use nats_ring::{BoxError, Bytes, Grant, Release, Request, Service, ServiceError, async_trait};

    /// The service to be tested.
    #[derive(Default)]
    struct HookRecorder {
        lines: Mutex<Vec<String>>,
    }

    #[async_trait]
    impl Service for HookRecorder {
        async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
            self.lines.lock().unwrap().push(format!("own {}", grants.len()));
            Ok(())
        }
        async fn on_release(&self, _: &[Grant], reason: Release) -> Result<(), BoxError> {
            self.lines.lock().unwrap().push(format!("{reason:?}"));
            Ok(())
        }
        async fn handle(&self, grant: &Grant, _: Request) -> Result<Bytes, ServiceError> {
            Ok(format!("epoch {}", grant.epoch()).into())
        }
    }

    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn main() { a_crashed_node_is_replaced_under_a_new_epoch().await }
    /*
    #[tokio::test(start_paused = true)]
    */
    async fn a_crashed_node_is_replaced_under_a_new_epoch() {
        let ring = TestRing::builder().partitions(1).build();
        let (first, second) = (Arc::new(HookRecorder::default()), Arc::new(HookRecorder::default()));
        ring.add_node("node-1", first.clone()).await;
        ring.settled().await;
        ring.add_node("node-2", second.clone()).await;
        ring.settled().await;

        // Call as an external client. `ring.node("node-2")` returns the handle of one node.
        let caller = ring.caller();
        let reply = caller.call("key".into(), "read", Bytes::new(), Duration::from_secs(2)).await.unwrap();
        assert_eq!((reply.node.as_str(), &reply.payload[..]), ("node-1", &b"epoch 1"[..]));

        // No hook is called; the lease of 3 s runs out, in simulated time.
        ring.crash("node-1").await;
        ring.settled().await;
        let reply = caller.call("key".into(), "read", Bytes::new(), Duration::from_secs(2)).await.unwrap();
        assert_eq!((reply.node.as_str(), &reply.payload[..]), ("node-2", &b"epoch 2"[..]));
        assert_eq!(*first.lines.lock().unwrap(), ["own 1"]);
        assert_eq!(*second.lines.lock().unwrap(), ["own 1"]);

        // A planned leave hands the partition off without waiting for the lease.
        ring.add_node("node-3", Arc::new(HookRecorder::default())).await;
        ring.leave("node-2").await.unwrap();
        assert_eq!(*second.lines.lock().unwrap(), ["own 1", "Handoff"]);
    }
}

mod testing_2 {
    use std::sync::Arc;
    use std::time::Duration;

    use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
    use nats_ring::testing::TestRing;
    use nats_ring::{Bytes, NodeName};

    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn main() { an_entry_lives_for_its_hour().await }
    /*
    #[tokio::test(start_paused = true)]
    */
    async fn an_entry_lives_for_its_hour() {
        let ring = TestRing::new();
        let limits = Limits { max_value_bytes: 1024 };
        let node = NodeName::new("node-1").unwrap();
        let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: limits.max_value_bytes, node };
        ring.add_node("node-1", Arc::new(CacheService::new(config, ring.clock()))).await;
        ring.settled().await;

        let cache = CacheClient::new(ring.caller(), limits);
        let (key, hour) = (Bytes::from("user:1"), Duration::from_secs(3600));
        cache.set(key.clone(), Bytes::from("\"Alice\""), Some(hour)).await.unwrap();
        ring.advance(Duration::from_secs(59 * 60)).await;
        assert!(cache.get(key.clone()).await.unwrap().found.is_some());
        ring.advance(Duration::from_secs(2 * 60)).await;
        assert!(cache.get(key).await.unwrap().found.is_none());
    }
}

fn testing_ring_1() {
    use std::sync::Arc;
    use std::time::Duration;
    use nats_ring::testing::*;
    async fn example(new_service: fn() -> Arc<dyn nats_ring::Service>) {
    let ring = TestRing::new();
    for name in ["node-1", "node-2", "node-3"] {
        ring.add_node(name, new_service()).await;
    }
    ring.settled().await;

    ring.crash("node-2").await;
    ring.settled().await;
    assert!(ring.owners().await.values().all(|(owner, _)| owner.as_str() != "node-2"));
    }
}

mod types_decimal_1 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::Decimal;

    let price: Decimal = "0.10".parse()?;
    let total = price.checked_add("0.2".parse()?).ok_or("too many digits")?;
    assert_eq!(total.to_string(), "0.3");
    assert_eq!(Decimal::from(7).to_i64(), Some(7));
    Ok(()) }
}

fn types_error_code_1() {
    use nats_ring::{ErrorCode, ServiceError};

    let error = ServiceError::new(ErrorCode::Overloaded, "the queue is full");
    assert_eq!(error.code, "overloaded");
    assert_eq!(ErrorCode::named(&error.code), Some(ErrorCode::Overloaded));
    assert_eq!(ErrorCode::Overloaded.http_status(), 429);
}

fn types_error_code_2() {
    use nats_ring::types::{ErrorCode, Executed};

    let advice = match ErrorCode::Unknown.executed() {
        Executed::No => "fix the request",
        Executed::NotNow => "retry later",
        Executed::Perhaps => "retry only if idempotent",
        Executed::Before => "do not retry",
    };
    assert_eq!(advice, "retry only if idempotent");
}

fn types_hash_1() {
    use nats_ring::types::{KeyHash, PartitionCount};

    // Keys with the same hash tag, the text in braces, share a partition.
    let partition = |key: &str| KeyHash::Xxh3.partition(key.as_bytes(), PartitionCount::DEFAULT);
    assert_eq!(partition("{user:1}:orders"), partition("{user:1}:profile"));
}

mod types_ids_1 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::RingName;

    let ring = RingName::new("sessions")?;
    assert_eq!(ring.as_str(), "sessions");
    assert!(RingName::new("eu.sessions").is_err()); // a dot would split the subject token
    Ok(()) }
}

mod types_ids_2 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::NodeName;

    let node: NodeName = "node-1".parse()?;
    assert_eq!(node, NodeName::new("node-1")?);
    assert!(NodeName::new("node 1").is_err());
    Ok(()) }
}

fn types_ids_3() {
    use nats_ring::{PartitionCount, PartitionId};

    let mut requests = vec![0_u64; usize::from(PartitionCount::DEFAULT.get())];
    let partition = PartitionId::new(61);
    requests[partition.index()] += 1;
    assert!(PartitionCount::DEFAULT.contains(partition));
}

mod types_ids_4 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::{PartitionCount, PartitionId};

    let count = PartitionCount::new(256).ok_or("out of range")?;
    assert_eq!(count.ids().last(), Some(PartitionId::new(255)));
    assert_eq!(PartitionCount::new(0), None);
    Ok(()) }
}

fn types_ids_5() {
    use nats_ring::Epoch;

    let stored = Epoch::new(4); // for example, read from a database column
    let after_takeover = stored.next();
    assert!(after_takeover > stored);
    assert_eq!(after_takeover.get(), 5);
}

fn types_ids_6() {
    use nats_ring::NodeId;

    fn has_restarted(before: &NodeId, now: &NodeId) -> bool {
        before.node == now.node && before.incarnation != now.incarnation
    }
}

fn types_ids_7() {
    use nats_ring::FencingToken;

    /// Runs in the external store, atomically with the write. `highest` is stored per partition.
    fn accept_write(highest: &mut Option<FencingToken>, token: &FencingToken) -> bool {
        let accepted = highest.as_ref().is_none_or(|highest| highest.admits(token));
        if accepted {
            *highest = Some(token.clone());
        }
        accepted
    }
}

fn types_process_1() {
    async fn example() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::Process;

    let process = Process::real();
    let sum = process.run_blocking(|| (1..=100).sum::<u32>()).await?;
    assert_eq!(sum, 5050);
    Ok(()) }
}

fn types_random_1() {
    use std::time::Duration;

    use nats_ring::types::RandomSource;

    let (rng, replay) = (RandomSource::seeded(7), RandomSource::seeded(7));
    assert_eq!(rng.up_to(100), replay.up_to(100));
    assert!(rng.jittered(Duration::from_secs(2)) >= Duration::from_secs(1));
}

mod types_read_from_1 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::ReadFrom;

    let preference: ReadFrom = "nearest".parse()?;
    assert_eq!(preference, ReadFrom::Nearest);
    assert_eq!(ReadFrom::default(), ReadFrom::Available);
    Ok(()) }
}

mod types_replication_1 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::Factor;

    let factor = Factor::new(5)?; // the owner and four followers
    assert_eq!(factor.get(), 5);
    assert!(Factor::new(Factor::MAX + 1).is_err());
    Ok(()) }
}

mod types_replication_2 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::Consistency;

    let level: Consistency = "quorum".parse()?;
    assert_eq!(level.replicas_needed(3), 2);
    assert_eq!(Consistency::Strong.replicas_needed(3), 3);
    Ok(()) }
}

mod types_replication_3 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::OnLoss;

    let policy: OnLoss = "wait".parse()?;
    assert_eq!(policy, OnLoss::Wait);
    assert_eq!(OnLoss::default(), OnLoss::Accept);
    Ok(()) }
}

mod types_request_id_1 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::RequestId;

    let first_attempt = RequestId::named(b"order-7", "charge", b"user:1")?;
    let retry = RequestId::named(b"order-7", "charge", b"user:1")?;
    assert_eq!(first_attempt, retry);
    assert_ne!(first_attempt, RequestId::named(b"order-7", "refund", b"user:1")?);
    Ok(()) }
}

fn types_request_id_2() {
    use std::collections::HashMap;

    use nats_ring::types::RequestId;
    use nats_ring::{Bytes, Request};

    /// Returns the recorded response if this request was already executed.
    fn replay(responses: &HashMap<RequestId, Bytes>, request: &Request) -> Option<Bytes> {
        responses.get(&request.once?.id).cloned()
    }
}

fn types_time_1() {
    use std::time::Duration;

    use nats_ring::types::{BootClock, Clock};

    let started_at = BootClock.now();
    let deadline = started_at + Duration::from_secs(5);
    assert_eq!(deadline.since(started_at), Duration::from_secs(5));
    assert_eq!(started_at.since(deadline), Duration::ZERO);
}

fn types_time_2() {
    use std::time::Duration;

    use nats_ring::types::{Clock, ManualClock, Time};

    fn has_expired(clock: &dyn Clock, expires_at: Time) -> bool {
        clock.now() >= expires_at
    }

    let clock = ManualClock::default();
    let expires_at = clock.now() + Duration::from_secs(60);
    assert!(!has_expired(&clock, expires_at));
    clock.advance(Duration::from_secs(60));
    assert!(has_expired(&clock, expires_at));
}

fn types_time_3() {
    use std::sync::Arc;

    use nats_ring::types::{BootClock, Clock};

    let clock: Arc<dyn Clock> = Arc::new(BootClock);
    let started_at = clock.now();
    println!("took {:?}", clock.now().since(started_at));
}

fn types_time_4() {
    use std::time::Duration;

    use nats_ring::types::{Clock, ManualClock, Time};

    let clock = ManualClock::default();
    clock.advance(Duration::from_secs(3));
    assert_eq!(clock.now().since(Time::ZERO), Duration::from_secs(3));
}

mod types_version_1 {
    fn main() -> Result<(), nats_ring::BoxError> {
    use nats_ring::types::{Epoch, Version};

    let version: Version = "4.17".parse()?;
    assert_eq!((version.epoch, version.sequence), (Epoch::new(4), 17));
    assert_eq!(version.next().to_string(), "4.18");
    assert!(Version::first_of(Epoch::new(5)) > version);
    Ok(()) }
}
