//! Exports the node's spans to an OpenTelemetry collector with OTLP over HTTP. Spans are batched from a bounded queue,
//! so exporting never blocks a request.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use opentelemetry::KeyValue;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::SdkTracerProvider;
use tokio::runtime::Handle;

use crate::cli::common::exit::{CliError, Code};
use crate::config::Config;
use crate::connect::Tls;
use crate::rpc::record_spans;
use crate::types::{BootClock, Clock, Throttle};

const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time by which flushing the last spans can delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_MAX_BYTES: usize = 64 * 1024;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Exports spans until dropped. Must be dropped outside the runtime, and before the runtime shuts down.
pub(super) struct SpanExport(SdkTracerProvider);

impl SpanExport {
    pub(super) fn start(url: &str, config: &Config, runtime: &Handle) -> Result<Self, CliError> {
        let export_error = |reason: String| {
            CliError::new(Code::Usage, format!("cannot export traces: {reason}: check --otlp and the OTEL_* variables"))
        };
        let client = CollectorClient::new(runtime.clone()).map_err(export_error)?;
        let exporter = SpanExporter::builder().with_http().with_protocol(Protocol::HttpBinary).with_endpoint(url);
        let exporter = exporter.with_http_client(client).build().map_err(|error| export_error(error.to_string()))?;
        let provider =
            SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource(config)).build();
        opentelemetry::global::set_tracer_provider(provider.clone());
        record_spans();
        tracing::info!(url, "exporting traces");
        Ok(Self(provider))
    }
}

impl Drop for SpanExport {
    fn drop(&mut self) {
        // `CollectorClient` has already logged any failure.
        let _ = self.0.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Describes this node to the collector. Later attributes win, so the `OTEL_*` variables override the node's own
/// values.
fn resource(config: &Config) -> Resource {
    let node_attributes = [
        KeyValue::new("service.name", config.platform.to_string()),
        KeyValue::new("service.instance.id", config.node.to_string()),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
    ];
    Resource::builder_empty()
        .with_attributes(node_attributes)
        .with_detectors(&[Box::new(TelemetryResourceDetector), Box::new(EnvResourceDetector::new())])
        .with_attributes(variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)))
        .build()
}

/// HTTP client for the exporter. The exporter's thread has no async runtime, so requests run on the node's runtime.
#[derive(Debug)]
struct CollectorClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    runtime: Handle,
    warnings: Throttle,
}

impl CollectorClient {
    fn new(runtime: Handle) -> Result<Self, String> {
        let file = |name| variable(name).map(Into::into);
        let client_certificate =
            file("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE").zip(file("OTEL_EXPORTER_OTLP_CLIENT_KEY"));
        let tls = Tls { ca_file: file("OTEL_EXPORTER_OTLP_CERTIFICATE"), client_certificate, ..Tls::default() }
            .load_client_config()?;
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
        Ok(Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            runtime,
            warnings: Throttle::new(WARNING_INTERVAL),
        })
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        let exchange = async move {
            let (head, body) = client.request(request.map(Full::new)).await?.into_parts();
            Ok(Response::from_parts(head, Limited::new(body, RESPONSE_MAX_BYTES).collect().await?.to_bytes()))
        };
        self.runtime.spawn(async { tokio::time::timeout(EXPORT_TIMEOUT, exchange).await }).await??
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.exchange(request).await;
        let reason = match &result {
            Ok(response) if response.status().is_success() => return result,
            Ok(response) => format!("the collector returned {}", response.status()),
            Err(error) => {
                let causes = std::iter::successors(error.source(), |cause| cause.source());
                causes.last().map_or_else(|| error.to_string(), ToString::to_string)
            }
        };
        if self.warnings.pass(BootClock.now()).is_some() {
            tracing::warn!(
                reason,
                "cannot export traces; requests are unaffected: check that --otlp is the collector's HTTP address \
                 (usually port 4318), not its gRPC address"
            );
        }
        result
    }
}
