//! Spans are exported over OTLP, and link the front end, owner, replicas and database to the caller's trace.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use tokio_util::task::AbortOnDropHandle;

use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::effective_settings::program;

const LIMIT: Duration = Duration::from_secs(60);

/// An OTLP collector that records each span with the node that sent it.
struct Collector {
    url: String,
    spans: Arc<Mutex<Vec<(String, Span)>>>,
    _serving: AbortOnDropHandle<()>,
}

impl Collector {
    async fn start() -> Self {
        Self::responding(ExportTraceServiceResponse::default()).await
    }

    async fn responding(response: ExportTraceServiceResponse) -> Self {
        let spans = Arc::<Mutex<Vec<_>>>::default();
        let kept = Arc::clone(&spans);
        let take = move |body: Bytes| async move {
            for sent in ExportTraceServiceRequest::decode(body).unwrap().resource_spans {
                let node = text(&sent.resource.unwrap().attributes, "service.instance.id").unwrap();
                let spans = sent.scope_spans.into_iter().flat_map(|scope| scope.spans);
                kept.lock().unwrap().extend(spans.map(|span| (node.clone(), span)));
            }

            response.encode_to_vec()
        };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let app = axum::Router::new().route("/v1/traces", axum::routing::post(take));
        let serving = tokio::spawn(async { axum::serve(listener, app).await.unwrap() });

        Self { url, spans, _serving: AbortOnDropHandle::new(serving) }
    }

    fn trace(&self, id: u8) -> Vec<(String, Span)> {
        self.spans.lock().unwrap().iter().filter(|(_, span)| span.trace_id == [id; 16]).cloned().collect()
    }

    /// Each span as `parent > name`.
    fn edges(&self, id: u8) -> Vec<String> {
        let trace = self.trace(id);
        let name =
            |of: &[u8]| trace.iter().find(|(_, span)| span.span_id == of).map_or("caller", |(_, span)| &span.name);
        let edges = trace.iter().map(|(_, span)| format!("{} > {}", name(&span.parent_span_id), span.name));

        Vec::from_iter(edges.collect::<BTreeSet<_>>())
    }
}

fn text(attributes: &[KeyValue], name: &str) -> Option<String> {
    match attributes.iter().find(|attribute| attribute.key == name)?.value.clone()?.value? {
        any_value::Value::StringValue(text) => Some(text),
        _ => None,
    }
}

fn parent(id: u8, flags: &str) -> String {
    format!("00-{}-00f067aa0ba902b7-{flags}", format!("{id:02x}").repeat(16))
}

/// Creates a SQLite table that backs `note:` keys in write-through mode, and returns the path of its settings file.
pub(crate) fn notes_table(folder: &std::path::Path) -> String {
    let database = folder.join("notes.db");
    let settings = folder.join("notes.toml");
    let table = "create table note(id text primary key, body text); insert into note values ('old', 'hello')";

    rusqlite::Connection::open(&database).unwrap().execute_batch(table).unwrap();
    let store = "prefix = 'note:'\ntable = 'note'\nkey = 'id'\nvalue = 'body'\nmode = 'write-through'";
    std::fs::write(&settings, format!("[store]\nurl = 'sqlite:{}'\n{store}\n", database.display())).unwrap();

    settings.display().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_trace_spans_all_hops_with_request_and_user_ids_but_no_key() {
    let server = NatsServer::start();
    let collector = Collector::start().await;
    let folder = tempfile::tempdir().unwrap();
    let http = Http::new();
    let flags = ["--otlp", &collector.url, "--config", &notes_table(folder.path())];
    let nodes = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &server.url(), &flags));
    let strong_count = nodes[0].url("/v1/count?consistency=strong").await;
    let url = nodes[0].url("/v1/keys/note:secret").await;
    eventually(LIMIT, "all have their copies", || async {
        (http.get(&strong_count).await?.status == 200).then_some(()).ok_or(String::new())
    })
    .await;
    for parent in [parent(1, "01"), parent(2, "00")] {
        let headers = [
            ("traceparent", &*parent),
            ("baggage", "card=secret"),
            ("baggage", "user.id=Zo%C3%AB=="),
            ("x-request-id", "r-7"),
            ("consistency", "strong"),
            ("content-type", "text/plain"),
        ];

        let put = http.request_with(Method::PUT, &url, &headers, Some("text".into())).await.unwrap();
        assert!(put.status < 300, "{}", put.text());
    }
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("traceparent", parent(3, "01"));
    let client = async_nats::connect(server.url()).await.unwrap();
    client.request_with_headers("cache-platform.key.get.note:old", headers, "".into()).await.unwrap();
    let gets: Vec<_> = (0..30).map(|key| serde_json::json!({ "command": "get", "key": key.to_string() })).collect();
    let batch = nodes[0].url("/v1/batch").await;
    let body = serde_json::to_vec(&gets).unwrap().into();
    http.request_with(Method::POST, &batch, &[("traceparent", &parent(4, "01"))], Some(body)).await.unwrap();
    // Shutdown flushes the buffered spans.
    for node in &nodes {
        node.sigterm();
        assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());
    }

    let written = [
        "PUT /v1/keys/{*key} > set at owner",
        "caller > PUT /v1/keys/{*key}",
        "set at owner > apply at copy",
        "set at owner > database write",
        "set at owner > wait for copies",
    ];
    assert_eq!(collector.edges(1), written);
    assert_eq!(collector.trace(1).into_iter().map(|(node, _)| node).collect::<BTreeSet<_>>().len(), 3);
    for (_, span) in collector.trace(1) {
        assert_eq!(["user.id", "request.id"].map(|name| text(&span.attributes, name).unwrap()), ["Zoë==", "r-7"]);
    }
    assert_eq!(collector.edges(2), [""; 0], "its caller did not sample it");
    assert_eq!(collector.edges(3), ["NATS get > get at owner", "caller > NATS get", "get at owner > database load"]);
    assert!(collector.trace(4).len() > 30, "each command of a batch has its span, at whatever owner");
    let all = format!("{:?}", collector.spans.lock().unwrap());
    assert!(all.contains("database transaction") && !all.contains("secret"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_collector_blocks_neither_requests_nor_shutdown() {
    let server = NatsServer::start();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let http = Http::new();
    let node =
        NodeProcess::spawn("node-1", &server.url(), &["--otlp", &format!("http://{}", silent.local_addr().unwrap())]);

    node.wait_ready(LIMIT).await;
    let url = node.url("/v1/keys/k").await;

    // Produce more spans than the export queue holds.
    for _ in 0..1500 {
        assert_eq!(http.get(&url).await.unwrap().status, 404);
    }

    node.wait_log("cannot export traces; requests are unaffected", LIMIT).await;
    node.sigterm();
    assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());
}

/// Starts a node that exports to `collector`, with these variables.
fn exporting_node(server: &NatsServer, collector: &Collector, variables: &[(&str, &str)]) -> NodeProcess {
    let arguments = ["--nats", &server.url(), "--http", ":0", "--partitions", "2", "--otlp", &collector.url];
    NodeProcess::spawn_command("node-1", program(&arguments, variables))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_standard_variables_turn_tracing_off() {
    let server = NatsServer::start();
    let collector = Collector::start().await;
    for (name, value) in [("OTEL_SDK_DISABLED", "TRUE"), ("OTEL_TRACES_EXPORTER", "none")] {
        let node = exporting_node(&server, &collector, &[(name, value)]);
        node.wait_ready(LIMIT).await;
        Http::new().get(&node.url("/v1/keys/k").await).await.unwrap();
        node.sigterm();
        assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());
        assert_eq!(collector.spans.lock().unwrap().len(), 0, "{name}");
        assert!(node.log().contains(&format!("{name} turns tracing off")), "{}", node.log());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ignored_variables_and_rejected_spans_are_logged() {
    let partial = ExportTracePartialSuccess { rejected_spans: 1, error_message: "over quota".to_owned() };
    let collector = Collector::responding(ExportTraceServiceResponse { partial_success: Some(partial) }).await;
    let ignored = [
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "grpc"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "Bearer s3cret"),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", "key.pem"),
        ("OTEL_TRACES_SAMPLER", "xray"),
        ("OTEL_PROPAGATORS", "b3"),
        ("OTEL_CONFIG_FILE", "otel.yaml"),
    ];

    let followed = [
        ("OTEL_BSP_SCHEDULE_DELAY", "50"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "60000"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.url),
        ("OTEL_SDK_DISABLED", "false"),
        ("OTEL_METRICS_EXPORTER", "none"),
    ];

    let server = NatsServer::start();
    let node = exporting_node(&server, &collector, &[&ignored[..], &followed].concat());
    node.wait_ready(LIMIT).await;

    let log = node.log();
    for (name, _) in ignored {
        assert!(log.contains(&format!("ignoring {name}: ")), "{name}: {log}");
    }

    assert!(log.matches("ignoring OTEL_").count() == ignored.len() && !log.contains("s3cret"), "{log}");
    Http::new().get(&node.url("/v1/keys/k").await).await.unwrap();

    let warning = node.wait_log("the collector rejected spans", LIMIT).await;
    assert!(warning.contains("rejected_spans=1") && warning.contains("over quota"), "{warning}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_for_traces_overrides_the_one_for_all_signals() {
    let server = NatsServer::start();
    let collector = Collector::start().await;
    let variables = [
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/absent/all.pem"),
        ("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "/absent/traces.pem"),
    ];

    let node = exporting_node(&server, &collector, &variables);
    assert_eq!(node.wait_exit(LIMIT).await, Some(2), "{}", node.log());
    assert!(node.log().contains("/absent/traces.pem"), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sidecar_exports_its_spans_and_is_the_parent_of_the_workers() {
    let server = NatsServer::start();
    let collector = Collector::start().await;
    let respond = async |headers: hyper::HeaderMap| {
        let parent = headers.get("traceparent").map(|value| value.to_str().unwrap());
        let body = serde_json::json!({ "operations": ["echo"], "hooks": [], "parent": parent });
        ([("ring-instance", "1")], body.to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let worker = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let mut command = std::process::Command::new(PROGRAM);
    command.args(["sidecar", "--platform", "echo", "--node", "w1", "--http", ":0", "--nats", &server.url()]);
    command.args(["--worker", &worker, "--otlp", &collector.url]);
    let node = NodeProcess::spawn_command("w1", command);
    node.wait_ready(LIMIT).await;
    let url = node.url("/v1/call/echo?key=k").await;
    let caller = parent(1, "01");
    let response = Http::new().request_with(Method::POST, &url, &[("traceparent", &caller)], None).await.unwrap();
    node.sigterm();
    assert_eq!(node.wait_exit(LIMIT).await, Some(0));

    assert_eq!(collector.edges(1), ["POST /v1/call/{operation} > echo at owner", "caller > POST /v1/call/{operation}"]);
    let (_, span) = collector.trace(1).into_iter().find(|(_, span)| span.name == "echo at owner").unwrap();
    let span_id = u64::from_be_bytes(span.span_id.try_into().unwrap());
    assert_eq!(response.json()["parent"], format!("00-{}-{span_id:016x}-01", "01".repeat(16)));
}
