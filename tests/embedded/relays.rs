//! Forwarded plain requests and their relayed responses share messages, and keep their own outcomes. The client is in
//! another account, so that responses must be relayed.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use nats_ring::{ConnectOptions, Connections, NodeBuilder, NodeName, Ring, RingName};
use serde_json::{Value, json};

use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::recorder::settled;
use crate::common::scripted::Scripted;

const LIMIT: Duration = Duration::from_secs(30);
const ACCOUNTS: &str = r#"
accounts {
  RING: { jetstream: enabled, users: [{ user: ring, password: ring }], exports: [{ service: "relays.>" }] }
  TEAM: { users: [{ user: team, password: team }], imports: [{ service: { account: RING, subject: "relays.>" } }] }
}
no_auth_user: ring
"#;
const BURST: usize = 200;

struct Fixture {
    client: async_nats::Client,
    _nodes: Vec<Ring>,
    server: NatsServer,
}

impl Fixture {
    /// Starts one node for each inbox prefix.
    async fn start(inbox_prefixes: [&str; 2]) -> Self {
        let server = NatsServer::start_with(ServerOptions { extra: ACCOUNTS.to_owned(), ..ServerOptions::default() });

        let mut nodes = Vec::new();
        for (name, prefix) in ["one", "two"].into_iter().zip(inbox_prefixes) {
            let options = ConnectOptions { inbox_prefix: Some(prefix.to_owned()), ..server.connect_options() };
            let connections = Connections::open(&options).await.unwrap();
            let node = NodeBuilder::new(&connections, RingName::new("relays").unwrap(), NodeName::new(name).unwrap());
            nodes.push(node.start(Arc::new(Scripted::default())).await.unwrap());
        }

        for node in &nodes {
            settled(node, 2, LIMIT).await;
        }

        let login = async_nats::ConnectOptions::with_user_and_password("team".to_owned(), "team".to_owned());
        let client = login.request_timeout(Some(LIMIT)).connect(server.url()).await.unwrap();

        Self { client, _nodes: nodes, server }
    }

    /// Sends requests concurrently. Each looks like a stream's acknowledgement, and so does its echo.
    async fn burst(&self, operation: &str) -> Vec<(String, async_nats::Message)> {
        let ask = async |number: usize| {
            let request = json!({"key": format!("key-{number}"), "stream": "ORDERS", "seq": number}).to_string();
            let response = self.client.request(format!("relays.{operation}"), request.clone().into()).await;
            (request, response.unwrap())
        };

        join_all((0..BURST).map(ask)).await
    }
}

fn plain_responses_in(bundle: &[u8]) -> usize {
    bundle.windows(b"ORDERS".len()).filter(|text| text == b"ORDERS").count()
}

#[tokio::test]
async fn concurrent_requests_share_messages_and_each_gets_its_own_response() {
    let fixture = Fixture::start(["_INBOX", "_INBOX"]).await;
    let observer = async_nats::connect(fixture.server.url()).await.unwrap();
    let mut bundles = observer.subscribe("_INBOX.*.answers").await.unwrap();

    let mut largest_bundle = 0;
    for _ in 0..20 {
        for (request, response) in fixture.burst("echo").await {
            assert_eq!(response.payload, request);
        }

        while let Some(Some(bundle)) = bundles.next().now_or_never() {
            largest_bundle = largest_bundle.max(plain_responses_in(&bundle.payload));
        }
    }

    assert!(largest_bundle >= 5, "{largest_bundle}");
}

#[tokio::test]
async fn errors_keep_their_headers_whatever_the_inbox_prefixes_of_the_nodes() {
    let fixture = Fixture::start(["first", "second"]).await;

    for _ in 0..5 {
        for (request, response) in fixture.burst("fail").await {
            let body: Value = serde_json::from_slice(&response.payload).unwrap();
            assert_eq!(body["error"]["message"], request);

            let headers = response.headers.unwrap();
            assert_eq!(headers.get("Nats-Service-Error-Code").unwrap().as_str(), "400");

            // The node that responds to the client marks the response. The owner's marks must not be added to those.
            let marks = headers.iter().filter(|(name, _)| name.to_string().eq_ignore_ascii_case("Nats-Ring-Nop"));
            assert_eq!(marks.map(|(_, values)| values.len()).sum::<usize>(), 1);
        }
    }
}
