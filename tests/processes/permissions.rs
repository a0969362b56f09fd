//! The permissions in `nats/permissions.conf`, used verbatim, are sufficient for a ring and stop clients from writing
//! to its bucket.
#![allow(clippy::unwrap_used)]

use crate::common;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use common::eventually::eventually;
use common::http::Http;
use common::nats_server::{NatsServer, ServerOptions};
use common::node::NodeProcess;
use futures::StreamExt;
use nats_ring::admin::{Admin, DrainOptions, DrainStep};
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::client::RingClient;
use nats_ring::connect::{ConnectOptions, Connection, Credentials};
use nats_ring::coord::nats::NatsStore;
use nats_ring::internals::coord::{Revision, Store, WatchItem, WatchScope};
use nats_ring::types::{NodeName, RingName};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(40);
const NODE: [&str; 6] =
    ["--nats-user", "node", "--nats-password", "change-me-node", "--nats-inbox-prefix", "_INBOX_node"];

/// The server configuration that the manual recommends.
fn documented() -> String {
    include_str!("../../nats/permissions.conf").to_owned()
}

fn server() -> NatsServer {
    NatsServer::start_with(ServerOptions { extra: documented(), ..ServerOptions::default() })
}

fn options(server: &NatsServer, user: &str) -> ConnectOptions {
    ConnectOptions {
        credentials: Credentials::UserPassword { user: user.to_owned(), password: format!("change-me-{user}") },
        inbox_prefix: Some("_INBOX_app".to_owned()),
        ..server.connect_options()
    }
}

/// Connects as `user`. Also returns a list that collects the server's errors.
async fn plain(server: &NatsServer, user: &str) -> (async_nats::Client, Arc<Mutex<Vec<String>>>) {
    plain_with_inbox(server, user, "_INBOX_app").await
}

async fn plain_with_inbox(
    server: &NatsServer,
    user: &str,
    inbox: &str,
) -> (async_nats::Client, Arc<Mutex<Vec<String>>>) {
    let refusals = Arc::new(Mutex::new(Vec::new()));
    let heard = Arc::clone(&refusals);
    let options = async_nats::ConnectOptions::with_user_and_password(user.to_owned(), format!("change-me-{user}"))
        .custom_inbox_prefix(inbox)
        .request_timeout(Some(Duration::from_secs(10)))
        .event_callback(move |event| {
            if let async_nats::Event::ServerError(error) = event {
                heard.lock().unwrap().push(error.to_string());
            }

            std::future::ready(())
        });

    (options.connect(server.url()).await.unwrap(), refusals)
}

async fn wait_settled(nodes: &[NodeProcess]) {
    let http = Http::new();
    for node in nodes {
        node.wait_ready(LIMIT).await;
        let health = node.url("/health?scope=ring").await;
        let ring = node.url("/ring").await;

        eventually(LIMIT, &format!("{} sees a ring that these nodes share out", node.name), || async {
            let health = http.get(&health).await?;
            let ring = http.get(&ring).await?.json();
            let live = |partition: &Value| nodes.iter().any(|node| partition["owner"] == *node.name);
            let shared = ring["partitions"].as_array().unwrap().iter().all(live);

            if health.status == 200 && shared { Ok(()) } else { Err(format!("{} {ring}", health.text())) }
        })
        .await;
    }
}

async fn ask(client: &async_nats::Client, operation: &str, body: Value) -> Value {
    let answer = client.request(format!("cache-platform.{operation}"), body.to_string().into()).await.unwrap();
    serde_json::from_slice(&answer.payload).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_permissions_allow_join_requests_handoff_and_takeover() {
    let server = server();
    let spawn = |name| {
        NodeProcess::spawn(
            name,
            &server.url(),
            &[&NODE[..], &["--lease", "1s", "--journal", "1h", "--near-cache", "8MiB"]].concat(),
        )
    };

    let mut nodes = vec![spawn("node-1"), spawn("node-2"), spawn("node-3")];
    wait_settled(&nodes).await;

    let (client, refusals) = plain(&server, "app").await;
    let set_and_get = async |round: &str| {
        for number in 0..24 {
            let key = format!("k{number}");
            assert_eq!(ask(&client, "set", json!({"key": key, "value": round})).await["success"], true);
            assert_eq!(ask(&client, "get", json!({"key": key})).await["value"], round);
        }

        assert_eq!(ask(&client, "touch", json!({"key": "k0", "ttl": 600})).await["touched"], true);
        assert_eq!(ask(&client, "inspect", json!({"key": "k0"})).await["found"], true);
        assert_eq!(ask(&client, "persist", json!({"key": "k0"})).await["persisted"], true);
        assert!(ask(&client, "incr", json!({"key": "sum"})).await["value"].is_i64());
        assert!(ask(&client, "get-or-set", json!({"key": "sum", "value": 0})).await["stored"].is_boolean());
        assert_eq!(ask(&client, "key.get.k0", json!({})).await["value"], round);
    };

    set_and_get("first").await;

    for (operation, body, field) in [
        ("batch", json!([{ "command": "get", "key": "k1" }]), "answers"),
        ("get", json!({ "key": "k1", "read_from": "nearest" }), "value"),
        ("keys", json!({}), "keys"),
        ("invalidate", json!({ "tag": "none" }), "invalidated"),
        ("get-or-load", json!({ "key": "missing" }), "permit"),
        ("hot", json!({}), "keys"),
        ("alerts", json!({}), "load"),
        ("journal", json!({ "type": "node" }), "entries"),
    ] {
        let answer = ask(&client, operation, body).await;
        assert!(!answer[field].is_null(), "{operation}: {answer}");
    }

    // Drain a node while the ring has entries, so that state is transferred.
    let leaving = nodes.pop().unwrap();
    leaving.sigterm();
    assert_eq!(leaving.wait_exit(LIMIT).await, Some(0), "{}", leaving.log());

    for number in 0..24 {
        assert_eq!(ask(&client, "get", json!({"key": format!("k{number}")})).await["value"], "first");
    }

    nodes.pop().unwrap().kill9();
    wait_settled(&nodes).await;
    set_and_get("second").await;

    for node in nodes.iter().chain([&leaving]) {
        assert!(!node.log().contains("NATS reported an error"), "{}", node.log());
    }

    assert_eq!(*refusals.lock().unwrap(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_writes_the_bucket_or_speaks_as_a_node_is_refused_by_the_server() {
    let server = server();
    let nodes = [NodeProcess::spawn("node-1", &server.url(), &NODE)];
    wait_settled(&nodes).await;

    let ring = RingName::new("cache-platform").unwrap();
    let connection = Connection::open(&options(&server, "router")).await.unwrap();
    let reader = NatsStore::open(&connection, &ring, None).await.unwrap();
    let meta = reader.get("meta").await.unwrap().unwrap();

    for user in ["app", "router"] {
        let (client, refusals) = plain(&server, user).await;
        for subject in [
            "$KV.ring-cache-platform.meta",
            "cache-platform.node.node-1.1-x.offer",
            "cache-platform.node.node-1.1-x.copy",
            "cache-platform.node.node-1.1-x.switch",
            "_INBOX_node.x",
        ] {
            client.publish(subject, "{}".into()).await.unwrap();
            eventually(LIMIT, &format!("{user} is refused {subject}"), || async {
                let refusals = refusals.lock().unwrap().clone();
                refusals.iter().any(|said| said.contains(subject)).then_some(()).ok_or(refusals)
            })
            .await;
        }
    }

    assert_eq!(reader.get("meta").await.unwrap().unwrap(), meta);

    // A write through the library is not acknowledged, and the claim is unchanged.
    let claim = reader.get("own.0").await.unwrap().unwrap();
    let written = reader.cas("own.0", claim.revision, "{}".into(), Duration::from_millis(500)).await;
    assert!(written.is_err(), "{written:?}");
    assert_eq!(reader.get("own.0").await.unwrap().unwrap().revision, claim.revision);
    assert_ne!(claim.revision, Revision::NONE);
}

/// A user with one of the roles of HTTP tokens.
struct RoleUser {
    client: async_nats::Client,
    refusals: Arc<Mutex<Vec<String>>>,
}

impl RoleUser {
    async fn connect(server: &NatsServer, user: &str) -> Self {
        let (client, refusals) = plain_with_inbox(server, user, &format!("_INBOX_{user}")).await;

        Self { client, refusals }
    }

    /// Whether a node responds, rather than the server rejecting the subject.
    async fn may_send(&self, operation: &str, body: &str) -> bool {
        let subject = format!("cache-platform.{operation}");
        self.refusals.lock().unwrap().clear();

        let is_rejected = || async {
            let refusals = self.refusals.lock().unwrap().clone();
            refusals.iter().any(|refusal| refusal.contains(&subject)).then_some(()).ok_or(refusals)
        };

        tokio::select! {
            Ok(_) = self.client.request(subject.clone(), body.to_owned().into()) => true,
            () = eventually(LIMIT, &subject, is_rejected) => false,
        }
    }
}

/// The names in the command table, which a node lists in the error for an unknown one.
async fn commands(client: &async_nats::Client) -> Vec<String> {
    let response = ask(client, "batch", json!([{ "command": "?", "key": "k" }])).await;
    let message = response["answers"][0]["error"]["message"].as_str().unwrap();

    message.split_once("one of: ").unwrap().1.split(", ").map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_users_with_roles_may_send_exactly_the_commands_of_their_role() {
    let server = server();
    let nodes = [NodeProcess::spawn("node-1", &server.url(), &[&NODE[..], &["--lease", "20s"]].concat())];
    wait_settled(&nodes).await;

    let reader = RoleUser::connect(&server, "reader").await;
    let writer = RoleUser::connect(&server, "writer").await;
    let admin = RoleUser::connect(&server, "admin").await;
    let cart = RoleUser::connect(&server, "cart").await;

    // Any response will do, and a malformed body gets one at once.
    let allowed = async |operation: &str| {
        futures::future::join_all([&reader, &writer, &admin, &cart].map(|user| user.may_send(operation, "{"))).await
    };

    for command in commands(&admin.client).await {
        let is_read = ["get", "exists", "inspect"].contains(&&*command);

        let keyed = ["key", "p.0"].map(|route| format!("{route}.{command}.other.1"));

        for operation in [command.clone(), format!("p.0.{command}")].into_iter().chain(keyed) {
            assert_eq!(allowed(&operation).await, [is_read, true, true, false], "{operation}");
        }
    }

    for operation in ["keys", "count", "hot", "owner", "stats", "ring", "alerts", "journal"] {
        assert_eq!(allowed(operation).await, [true, true, true, false], "{operation}");
    }

    assert_eq!(allowed("batch").await, [false, true, true, false]);
    assert_eq!(allowed("invalidate").await, [false, false, true, false]);
    assert_eq!(allowed("key.alerts.cart.1").await, [false, true, true, false]);
    assert_eq!(allowed("node.node-1.1-x.call").await, [false; 4]);

    // A payload changes neither the command nor the key of a subject.
    assert_eq!(ask(&cart.client, "key.set.cart.1", json!(1)).await["success"], true);
    assert_eq!(ask(&writer.client, "set", json!({ "key": "other", "value": 1 })).await["success"], true);

    ask(&reader.client, "get", json!({ "command": "delete", "key": "other" })).await;
    ask(&cart.client, "key.delete.cart.2", json!({ "key": "other" })).await;
    for operation in ["p.0.invalidate", "p.0.invalidate.other", "key.invalidate.other"] {
        assert!(ask(&writer.client, operation, json!({ "all": true })).await["error"].is_object(), "{operation}");
    }

    assert_eq!(ask(&reader.client, "get", json!({ "key": "other" })).await["value"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_routing_client_can_watch_the_ring_and_call_any_node() {
    let server = server();
    let nodes = [NodeProcess::spawn("node-1", &server.url(), &NODE)];
    wait_settled(&nodes).await;

    let connection = Connection::open(&options(&server, "router")).await.unwrap();
    let store = NatsStore::open(&connection, &RingName::new("cache-platform").unwrap(), None).await.unwrap();
    let first = store.watch(WatchScope::Ring).await.unwrap().next().await;
    let Some(WatchItem::Snapshot(entries)) = first else { panic!("{first:?}") };

    assert!(entries.iter().any(|entry| entry.key == "own.63"));
    let (client, refusals) = plain(&server, "router").await;
    assert_eq!(ask(&client, "set", json!({"key": "a", "value": 1})).await["success"], true);

    let by_key = client.request("cache-platform.key.get.a", "".into()).await.unwrap();
    assert!(String::from_utf8_lossy(&by_key.payload).contains("\"value\":1"), "{by_key:?}");
    assert_eq!(*refusals.lock().unwrap(), Vec::<String>::new());

    // The same permissions are sufficient for the library's client.
    let ring = RingName::new("cache-platform").unwrap();
    let routing = RingClient::connect(options(&server, "router"), ring).await.unwrap();
    assert_eq!(routing.node_for("a").unwrap().node.as_str(), "node-1");

    let cache = CacheClient::new(Arc::new(routing), Limits::default());
    assert_eq!(cache.get("a".into()).await.unwrap().found.unwrap().value, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_can_configure_and_drain_but_not_write_claims() {
    let server = server();
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &NODE));
    wait_settled(&nodes).await;

    let ops = ConnectOptions { inbox_prefix: Some("_INBOX_ops".to_owned()), ..options(&server, "ops") };
    let connection = Connection::open(&ops).await.unwrap();
    let ring = RingName::new("cache-platform").unwrap();
    let admin = Admin::open(&connection, &ring).await.unwrap();
    assert!(admin.pause().await.unwrap().changed);

    admin.wait_for_convergence(LIMIT).await.unwrap();
    let store = NatsStore::find(&connection, &ring).await.unwrap().unwrap();
    let claim = store.get("own.0").await.unwrap().unwrap();
    assert!(store.cas("own.0", claim.revision, "{}".into(), Duration::from_millis(500)).await.is_err());
    assert_eq!(store.get("own.0").await.unwrap().unwrap().revision, claim.revision);

    let node = NodeName::new("node-1").unwrap();
    let steps: Vec<_> = admin.drain(&node, DrainOptions::default()).await.unwrap().collect().await;
    assert_eq!(steps.last(), Some(&Ok(DrainStep::Left { node })));
    assert_eq!(nodes[0].wait_exit(LIMIT).await, Some(0), "{}", nodes[0].log());
    assert!(!nodes[0].log().contains("NATS reported an error"), "{}", nodes[0].log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_client_credentials_exits_with_code_4_and_names_the_permission() {
    let server = server();
    let login = ["--nats-user", "app", "--nats-password", "change-me-app", "--nats-inbox-prefix", "_INBOX_app"];
    let node = NodeProcess::spawn("node-1", &server.url(), &login);
    assert_eq!(node.wait_exit(LIMIT).await, Some(4), "{}", node.log());

    let line = node.wait_log("nats-ring: ", LIMIT).await;
    assert!(line.contains("denied a required permission") && line.contains("$JS.API.INFO"), "{line}");
}

/// The server does not respond to a denied request, which also happens when a server is isolated from its cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_lease_write_is_logged_and_does_not_switch_servers() {
    let server = server();
    let nodes = [NodeProcess::spawn("node-1", &server.url(), &NODE)];
    wait_settled(&nodes).await;

    let two_names = format!("{},nats://localhost:{}", server.url(), server.port());
    let login = ["--nats-user", "router", "--nats-password", "change-me-router", "--nats-inbox-prefix", "_INBOX_app"];
    let node = NodeProcess::spawn("node-2", &two_names, &[&login[..], &["--lease", "1s"]].concat());

    // The write is attempted six times a second, but the error is logged only every five seconds.
    eventually(LIMIT, "the refusal is told twice", || async {
        let log = node.log();
        let told =
            log.lines().filter(|line| line.contains("NATS reported an error") && line.contains("lease.node-2")).count();
        if told > 1 { Ok(()) } else { Err(log) }
    })
    .await;

    assert!(!node.log().contains("trying another server"), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_command_exits_with_code_4_and_names_the_subject() {
    let server = server();
    let nodes = [NodeProcess::spawn("node-1", &server.url(), &NODE)];
    wait_settled(&nodes).await;

    let run = async |user: &str, command: &str| {
        let inbox = match user {
            "router" => "_INBOX_app".to_owned(),
            "app" => "_INBOX".to_owned(),
            _ => format!("_INBOX_{user}"),
        };

        let login = format!("--nats-user {user} --nats-password change-me-{user} --nats-inbox-prefix {inbox}");
        let arguments = format!("{command} --nats {} {login}", server.url());

        tokio::process::Command::new(common::cli::PROGRAM).args(arguments.split(' ')).output().await.unwrap()
    };

    for (user, command, cause) in [
        ("reader", "set a 1", "'cache-platform.set'"),
        ("writer", "invalidate --prefix a", "'cache-platform.invalidate'"),
        ("cart", "get cart.1", "'cache-platform.get'"),
        ("ops", "export -", "'cache-platform.node.node-1."),
        ("ops", "watch --prefix a", "'cache-platform.changes.*'"),
        ("router", "replicas 2", "'$KV.ring-cache-platform.config'"),
        ("router", "drain node-1 --force", ".drain'"),
        ("router", "stream pause --timeout 1s", "'cache-platform.node.stream-control'"),
        ("app", "get a", "--nats-inbox-prefix"),
    ] {
        let output = run(user, command).await;
        let error = String::from_utf8_lossy(&output.stderr);

        assert!(output.status.code() == Some(4) && error.contains(cause), "{command}: {output:?}");
    }

    let allowed = run("reader", "watch --expiry --for 3s").await;
    assert!(allowed.status.success() && String::from_utf8_lossy(&allowed.stdout).contains("watching"), "{allowed:?}");
}
