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
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::SdkTracerProvider;
use prost::Message as _;
use tokio::runtime::Handle;
use tokio_rustls::rustls::ClientConfig;

use super::otel_variables::OtelVariables;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::truncated_line;
use crate::config::Config;
use crate::rpc::record_spans;
use crate::types::{BootClock, Clock, Throttle};

/// Maximum time by which flushing the last spans can delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_MAX_BYTES: usize = 64 * 1024;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Exports spans until dropped. Must be dropped outside the runtime, and before the runtime shuts down.
pub(super) struct SpanExport(SdkTracerProvider);

impl SpanExport {
    /// Returns `None` if a variable turns tracing off.
    pub(super) fn start(url: &str, config: &Config, runtime: &Handle) -> Result<Option<Self>, CliError> {
        let variables = OtelVariables::from_environment();
        variables.warnings(url).iter().for_each(|warning| tracing::warn!("{warning}"));

        if variables.disabled_by().is_some() {
            return Ok(None);
        }

        let client = CollectorClient::new(&variables, runtime.clone())?;
        let exporter = SpanExporter::builder().with_http().with_protocol(Protocol::HttpBinary).with_endpoint(url);
        let exporter = exporter.with_http_client(client).build().map_err(|error| export_error(error.to_string()))?;

        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource(config, &variables))
            .build();

        opentelemetry::global::set_tracer_provider(provider.clone());
        record_spans();
        tracing::info!(url, "exporting traces");

        Ok(Some(Self(provider)))
    }
}

impl Drop for SpanExport {
    fn drop(&mut self) {
        // `CollectorClient` has already logged any failure.
        let _ = self.0.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

/// Checks the exporter's settings as [`SpanExport::start`] does, and returns its warnings.
pub(in crate::cli) fn check(url: &str) -> Result<Vec<String>, CliError> {
    let variables = OtelVariables::from_environment();
    if variables.disabled_by().is_none() {
        tls_config(&variables)?;
    }

    Ok(variables.warnings(url))
}

fn export_error(reason: String) -> CliError {
    CliError::new(Code::Usage, format!("cannot export traces: {reason}: check --otlp and the OTEL_* variables"))
}

fn tls_config(variables: &OtelVariables) -> Result<ClientConfig, CliError> {
    variables.tls().and_then(|tls| tls.load_client_config()).map_err(export_error)
}

/// Describes this node to the collector. Later attributes win, so the `OTEL_*` variables override the node's own
/// values.
fn resource(config: &Config, variables: &OtelVariables) -> Resource {
    let node_attributes = [
        KeyValue::new("service.name", config.platform.to_string()),
        KeyValue::new("service.instance.id", config.node.to_string()),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
    ];

    Resource::builder_empty()
        .with_attributes(node_attributes)
        .with_detectors(&[Box::new(TelemetryResourceDetector), Box::new(EnvResourceDetector::new())])
        .with_attributes(variables.service_name().map(|name| KeyValue::new("service.name", name.to_owned())))
        .build()
}

/// HTTP client for the exporter. The exporter's thread has no async runtime, so requests run on the node's runtime.
#[derive(Debug)]
struct CollectorClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    runtime: Handle,
    timeout: Duration,
    warnings: Throttle,
}

impl CollectorClient {
    fn new(variables: &OtelVariables, runtime: Handle) -> Result<Self, CliError> {
        let tls = tls_config(variables)?;
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
        Ok(Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            runtime,
            timeout: variables.timeout(),
            warnings: Throttle::new(WARNING_INTERVAL),
        })
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        let timeout = self.timeout;
        let exchange = async move {
            let (head, body) = client.request(request.map(Full::new)).await?.into_parts();
            Ok(Response::from_parts(head, Limited::new(body, RESPONSE_MAX_BYTES).collect().await?.to_bytes()))
        };

        self.runtime.spawn(async move { tokio::time::timeout(timeout, exchange).await }).await??
    }

    /// A collector that accepts only part of a batch still responds with 200.
    fn warn_of_partial_success(&self, body: &[u8]) {
        let partial = ExportTraceServiceResponse::decode(body).ok().and_then(|response| response.partial_success);
        if let Some(partial) = partial.filter(|partial| partial.rejected_spans > 0 || !partial.error_message.is_empty())
            && self.warnings.pass(BootClock.now()).is_some()
        {
            tracing::warn!(
                rejected_spans = partial.rejected_spans,
                reason = truncated_line(&partial.error_message),
                "the collector rejected spans or reported a problem; requests are unaffected"
            );
        }
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.exchange(request).await;
        let reason = match &result {
            Ok(response) if response.status().is_success() => {
                self.warn_of_partial_success(response.body());
                return result;
            }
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
