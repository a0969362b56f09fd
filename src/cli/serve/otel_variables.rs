//! Interprets the standard `OTEL_*` variables. Each one that concerns traces is followed, here or by the SDK, or causes
//! a warning. Warnings never quote a value, which may hold credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::connect::Tls;
use crate::host::redact;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const EXPORTER_PREFIX: &str = "OTEL_EXPORTER_OTLP_";
const SAMPLERS: [&str; 3] = ["always_on", "always_off", "traceidratio"];
/// Prefixes of the variables for metrics and logs, which nodes do not export with OpenTelemetry.
const OTHER_SIGNALS: [&str; 7] = [
    "OTEL_METRIC",
    "OTEL_LOGS_",
    "OTEL_LOGRECORD_",
    "OTEL_BLRP_",
    "OTEL_EXPORTER_OTLP_METRICS_",
    "OTEL_EXPORTER_OTLP_LOGS_",
    "OTEL_EXPORTER_PROMETHEUS_",
];

/// The `OTEL_*` variables that are not empty, by name.
pub(super) struct OtelVariables(BTreeMap<String, String>);

impl OtelVariables {
    pub(super) fn from_environment() -> Self {
        let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self(all.filter(|(name, value)| name.starts_with("OTEL_") && !value.is_empty()).collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// An exporter option. The variable for traces overrides the one for all signals.
    fn option(&self, name: &str) -> Option<&str> {
        self.get(&format!("{EXPORTER_PREFIX}TRACES_{name}")).or_else(|| self.get(&format!("{EXPORTER_PREFIX}{name}")))
    }

    /// The variable that turns tracing off, if any.
    pub(super) fn disabled_by(&self) -> Option<&'static str> {
        let switches = [("OTEL_SDK_DISABLED", "true"), ("OTEL_TRACES_EXPORTER", "none")];
        let is_off = |name: &str, off: &str| self.get(name).is_some_and(|value| lists_only(value, &[off]));
        switches.into_iter().find(|(name, off)| is_off(name, off)).map(|(name, _)| name)
    }

    pub(super) fn service_name(&self) -> Option<&str> {
        self.get("OTEL_SERVICE_NAME")
    }

    /// The time limit for one export request.
    pub(super) fn timeout(&self) -> Duration {
        let millis = self.option("TIMEOUT").and_then(|text| text.parse().ok()).filter(|millis| *millis > 0);
        millis.map_or(DEFAULT_TIMEOUT, Duration::from_millis)
    }

    /// Fails if a variable holds the contents of a file instead of its path.
    pub(super) fn tls(&self) -> Result<Tls, String> {
        let file = |name| match self.option(name) {
            Some(text) if redact::is_key_material(text) => {
                Err(format!("{EXPORTER_PREFIX}{name} must be the path of a file, not its contents"))
            }
            text => Ok(text.map(Into::into)),
        };

        let client_certificate = file("CLIENT_CERTIFICATE")?.zip(file("CLIENT_KEY")?);
        Ok(Tls { ca_file: file("CERTIFICATE")?, client_certificate, ..Tls::default() })
    }

    /// Returns a warning for each variable that has no effect on the export to `url`, or one that tracing is off.
    pub(super) fn warnings(&self, url: &str) -> Vec<String> {
        if let Some(name) = self.disabled_by() {
            return vec![format!("ignoring --otlp: {name} turns tracing off")];
        }

        let warning = |(name, value): (&String, &String)| {
            let problem = match name.strip_prefix(EXPORTER_PREFIX) {
                _ if OTHER_SIGNALS.iter().any(|prefix| name.starts_with(prefix)) => None,
                Some(option) => self.option_problem(option.trim_start_matches("TRACES_"), value, url),
                None => sdk_problem(name, value),
            };

            problem.map(|problem| format!("ignoring {name}: {problem}"))
        };

        self.0.iter().filter_map(warning).collect()
    }

    fn option_problem(&self, option: &str, value: &str, url: &str) -> Option<&'static str> {
        let base = |url: &str| url.trim().trim_end_matches('/').trim_end_matches("/v1/traces").to_owned();
        let (is_followed, problem) = match option {
            // The variable for traces overrides this one.
            _ if self.option(option) != Some(value) => return None,
            "CERTIFICATE" => return None,
            "HEADERS" => (value.split_terminator(',').all(|pair| pair.contains('=')), "expected NAME=VALUE pairs"),
            "CLIENT_CERTIFICATE" => (self.option("CLIENT_KEY").is_some(), "the client key is not set"),
            "CLIENT_KEY" => (self.option("CLIENT_CERTIFICATE").is_some(), "the client certificate is not set"),
            "TIMEOUT" => (value.parse::<u64>().is_ok_and(|millis| millis > 0), "expected a number of milliseconds"),
            "ENDPOINT" => (base(value) == base(url), "--otlp sets the collector's address"),
            "PROTOCOL" => (lists_only(value, &["http/protobuf"]), "spans are sent with http/protobuf"),
            "COMPRESSION" => (lists_only(value, &["none"]), "spans are sent uncompressed"),
            "INSECURE" => (false, "the scheme of --otlp selects HTTP or HTTPS"),
            _ => (false, "it is not supported"),
        };

        (!is_followed).then_some(problem)
    }
}

fn sdk_problem(name: &str, value: &str) -> Option<&'static str> {
    let (is_followed, problem) = match name {
        "OTEL_SERVICE_NAME" | "OTEL_RESOURCE_ATTRIBUTES" => return None,
        "OTEL_SDK_DISABLED" => (lists_only(value, &["false"]), "expected true or false"),
        "OTEL_TRACES_EXPORTER" => (lists_only(value, &["otlp"]), "only otlp and none are supported"),
        "OTEL_PROPAGATORS" => {
            (lists_only(value, &["tracecontext", "baggage"]), "nodes always use tracecontext and baggage")
        }
        "OTEL_TRACES_SAMPLER" => (
            SAMPLERS.contains(&value.trim_prefix("parentbased_")),
            "expected always_on, always_off or traceidratio, optionally after parentbased_",
        ),
        "OTEL_TRACES_SAMPLER_ARG" => (value.parse::<f64>().is_ok(), "expected a ratio such as 0.01"),
        "OTEL_BSP_SCHEDULE_DELAY"
        | "OTEL_BSP_MAX_QUEUE_SIZE"
        | "OTEL_BSP_MAX_EXPORT_BATCH_SIZE"
        | "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT"
        | "OTEL_SPAN_EVENT_COUNT_LIMIT"
        | "OTEL_SPAN_LINK_COUNT_LIMIT" => (value.parse::<u32>().is_ok(), "expected a whole number"),
        _ => (false, "it is not supported"),
    };

    (!is_followed).then_some(problem)
}

/// Whether each item of a comma-separated list is one of the `allowed` words, in any case.
fn lists_only(list: &str, allowed: &[&str]) -> bool {
    list.split(',').all(|item| allowed.iter().any(|word| word.eq_ignore_ascii_case(item.trim())))
}
