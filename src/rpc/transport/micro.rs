//! Discovery for the NATS micro-service protocol, as used by `nats micro ls`, `info` and `stats`.
//!
//! This module responds only to discovery requests. Service requests are served elsewhere and reported through
//! [`MicroService::record`], because they are often forwarded and the node that responds is not the one that received
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::select_all;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio_util::sync::CancellationToken;

use crate::rpc::wire::{Bus, BusError, Message};

/// Maximum number of queued discovery requests per subject.
const DISCOVERY_CAPACITY: usize = 256;
/// The endpoint metadata that names the subject on which a request carries its key.
pub(crate) const KEY_SUBJECT: &str = "key_subject";

/// One endpoint, as discovery shows it.
#[derive(Debug, Clone, Serialize)]
pub struct EndpointInfo {
    /// The endpoint's name, unique within the service.
    pub name: String,
    /// The subject that receives its requests.
    pub subject: String,
    /// The queue group that shares the requests.
    pub queue_group: String,
    /// Additional information to display.
    pub metadata: BTreeMap<String, String>,
}

/// One instance of a service, as discovery shows it.
#[derive(Debug, Clone)]
pub struct ServiceInfo {
    /// The service's name: the same for all its instances; letters, digits, `-` and `_`.
    pub name: String,
    /// The instance ID: a single subject token, unique among instances.
    pub id: String,
    /// A semantic version.
    pub version: String,
    /// A human-readable description.
    pub description: String,
    /// Additional information to display.
    pub metadata: BTreeMap<String, String>,
    /// The service's endpoints.
    pub endpoints: Vec<EndpointInfo>,
}

/// One instance of a service, with its statistics.
#[derive(Debug)]
pub struct MicroService {
    info: ServiceInfo,
    started: String,
    counters: Vec<EndpointCounters>,
}

#[derive(Debug, Default)]
struct EndpointCounters {
    requests: AtomicU64,
    errors: AtomicU64,
    processing_nanos: AtomicU64,
    last_error: Mutex<String>,
    data: Mutex<Option<Value>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DiscoveryVerb {
    Ping,
    Info,
    Stats,
}

/// The fields common to all discovery responses.
#[derive(Serialize)]
struct DiscoveryIdentity<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    name: &'a str,
    id: &'a str,
    version: &'a str,
    metadata: &'a BTreeMap<String, String>,
}

#[derive(Serialize)]
struct MicroInfoResponse<'a> {
    #[serde(flatten)]
    identity: DiscoveryIdentity<'a>,
    description: &'a str,
    endpoints: Vec<EndpointInfo>,
}

#[derive(Serialize)]
struct MicroStatsResponse<'a> {
    #[serde(flatten)]
    identity: DiscoveryIdentity<'a>,
    started: &'a str,
    endpoints: Vec<EndpointStats<'a>>,
}

/// Times are in nanoseconds, as the protocol specifies.
#[derive(Serialize)]
struct EndpointStats<'a> {
    name: &'a str,
    subject: &'a str,
    queue_group: &'a str,
    num_requests: u64,
    num_errors: u64,
    last_error: String,
    processing_time: u64,
    average_processing_time: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<Value>,
}

impl MicroService {
    /// Creates a service that starts now, with all counters at zero. Characters in the name or ID that are invalid in a
    /// discovery subject become `-`.
    pub fn new(mut info: ServiceInfo) -> Arc<Self> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        for text in [&mut info.name, &mut info.id] {
            *text = text.chars().map(|c| if allowed(c) { c } else { '-' }).collect();
        }

        let counters = info.endpoints.iter().map(|_| EndpointCounters::default()).collect();

        // For display only. Formatting fails only for years outside 0 to 9999.
        let started = OffsetDateTime::now_utc().format(&Rfc3339).unwrap_or_default();
        Arc::new(Self { info, started, counters })
    }

    /// Counts one request to `endpoint`, and its error if it ended in one.
    pub fn record(&self, endpoint: &str, elapsed: Duration, error: Option<&str>) {
        let Some(counters) = self.counters_of(endpoint) else { return };

        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        counters.requests.fetch_add(1, Ordering::Relaxed);
        counters.processing_nanos.fetch_add(nanos, Ordering::Relaxed);

        if let Some(error) = error {
            self.record_error(endpoint, error);
        }
    }

    /// Counts an error response to a request that was recorded earlier, perhaps by another instance.
    pub(crate) fn record_error(&self, endpoint: &str, error: &str) {
        if let Some(counters) = self.counters_of(endpoint) {
            counters.errors.fetch_add(1, Ordering::Relaxed);
            error.clone_into(&mut counters.last_error.lock());
        }
    }

    /// Sets the custom data included in the endpoint's statistics.
    pub fn set_data(&self, endpoint: &str, data: Value) {
        if let Some(counters) = self.counters_of(endpoint) {
            *counters.data.lock() = Some(data);
        }
    }

    /// Responds to discovery requests until `shutdown` is cancelled or the connection is permanently closed.
    ///
    /// # Errors
    /// [`BusError`] if subscribing to the discovery subjects fails.
    pub async fn run(self: Arc<Self>, bus: Arc<dyn Bus>, shutdown: CancellationToken) -> Result<(), BusError> {
        shutdown.run_until_cancelled(self.serve(&*bus, |_| true)).await.unwrap_or(Ok(()))
    }

    /// Responds to discovery requests until the connection is permanently closed. An endpoint shows its [`KEY_SUBJECT`]
    /// only if `accepts_key` is true for its name at the time of the request.
    pub(crate) async fn serve(&self, bus: &dyn Bus, accepts_key: impl Fn(&str) -> bool) -> Result<(), BusError> {
        let mut subscriptions = Vec::new();
        for (verb, verb_token) in
            [(DiscoveryVerb::Ping, "PING"), (DiscoveryVerb::Info, "INFO"), (DiscoveryVerb::Stats, "STATS")]
        {
            let name = &self.info.name;
            let id = &self.info.id;
            for subject in [
                format!("$SRV.{verb_token}"),
                format!("$SRV.{verb_token}.{name}"),
                format!("$SRV.{verb_token}.{name}.{id}"),
            ] {
                let requests = bus.listen(&subject, None, DISCOVERY_CAPACITY).await?;
                subscriptions.push(requests.map(move |request| (verb, request)));
            }
        }

        let mut requests = select_all(subscriptions);
        while let Some((verb, request)) = requests.next().await {
            let Some(reply) = request.reply else { continue };

            let payload = self.response_for(verb, &accepts_key);
            let response = Message { subject: reply, payload, ..Message::default() };
            if let Err(error) = bus.answer(response).await {
                tracing::debug!(%error, "failed to respond to a discovery request");
            }
        }

        Ok(())
    }

    fn response_for(&self, verb: DiscoveryVerb, accepts_key: impl Fn(&str) -> bool) -> Bytes {
        let info = &self.info;
        let kind = match verb {
            DiscoveryVerb::Ping => "io.nats.micro.v1.ping_response",
            DiscoveryVerb::Info => "io.nats.micro.v1.info_response",
            DiscoveryVerb::Stats => "io.nats.micro.v1.stats_response",
        };

        let identity = DiscoveryIdentity {
            kind,
            name: &info.name,
            id: &info.id,
            version: &info.version,
            metadata: &info.metadata,
        };

        let json = match verb {
            DiscoveryVerb::Ping => serde_json::to_vec(&identity),
            DiscoveryVerb::Info => {
                let description = &info.description;
                let mut endpoints = info.endpoints.clone();
                for endpoint in endpoints.iter_mut().filter(|endpoint| !accepts_key(&endpoint.name)) {
                    endpoint.metadata.remove(KEY_SUBJECT);
                }

                serde_json::to_vec(&MicroInfoResponse { identity, description, endpoints })
            }
            DiscoveryVerb::Stats => {
                let stats =
                    info.endpoints.iter().zip(&self.counters).map(|(endpoint, counters)| counters.stats(endpoint));
                serde_json::to_vec(&MicroStatsResponse { identity, started: &self.started, endpoints: stats.collect() })
            }
        };

        // Plain data with string keys: serialising it cannot fail.
        json.unwrap_or_default().into()
    }

    fn counters_of(&self, endpoint: &str) -> Option<&EndpointCounters> {
        let position = self.info.endpoints.iter().position(|known| known.name == endpoint)?;
        self.counters.get(position)
    }
}

impl EndpointCounters {
    fn stats<'a>(&self, endpoint: &'a EndpointInfo) -> EndpointStats<'a> {
        let requests = self.requests.load(Ordering::Relaxed);
        let processing = self.processing_nanos.load(Ordering::Relaxed);
        EndpointStats {
            name: &endpoint.name,
            subject: &endpoint.subject,
            queue_group: &endpoint.queue_group,
            num_requests: requests,
            num_errors: self.errors.load(Ordering::Relaxed),
            last_error: self.last_error.lock().clone(),
            processing_time: processing,
            average_processing_time: processing.checked_div(requests).unwrap_or(0),
            data: self.data.lock().clone(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::rpc::transport::mem::MemSwitch;
    use crate::rpc::wire::RequestError;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn info(name: &str, id: &str) -> ServiceInfo {
        let endpoint = |name: &str| EndpointInfo {
            name: name.to_owned(),
            subject: format!("ring.{name}"),
            queue_group: "ring".to_owned(),
            metadata: BTreeMap::new(),
        };

        ServiceInfo {
            name: name.to_owned(),
            id: id.to_owned(),
            version: "1.2.3".to_owned(),
            description: "a ring".to_owned(),
            metadata: BTreeMap::from([("node".to_owned(), "node-1".to_owned())]),
            endpoints: vec![endpoint("get"), endpoint("set")],
        }
    }

    async fn query(bus: &dyn Bus, subject: &str) -> Value {
        let response = bus.request(subject, Vec::new(), Bytes::new(), TIMEOUT).await.unwrap();
        serde_json::from_slice(&response.payload).unwrap()
    }

    #[tokio::test]
    async fn all_nine_discovery_subjects_are_answered_until_shutdown() {
        let switch = MemSwitch::new(1);
        let service = MicroService::new(info("ring", "i1"));
        let shutdown = CancellationToken::new();
        let running = service.run(Arc::new(switch.bus()), shutdown.clone());
        let bus = switch.bus();

        let querying = async {
            for verb in ["PING", "INFO", "STATS"] {
                for suffix in ["", ".ring", ".ring.i1"] {
                    let response = query(&bus, &format!("$SRV.{verb}{suffix}")).await;
                    let kind = format!("io.nats.micro.v1.{}_response", verb.to_lowercase());
                    assert_eq!((&response["type"], &response["id"]), (&json!(kind), &json!("i1")));
                }
            }

            shutdown.cancel();
        };

        let (ended, ()) = tokio::join!(running, querying);
        assert_eq!(ended, Ok(()));

        let after = bus.request("$SRV.PING", Vec::new(), Bytes::new(), TIMEOUT).await;
        assert!(matches!(after, Err(RequestError::NoResponders(_))));
    }

    #[test]
    fn responses_match_the_protocol() {
        let service = MicroService::new(info("ring", "i1"));
        let read = |verb| serde_json::from_slice::<Value>(&service.response_for(verb, |_| true)).unwrap();
        let identity = json!({"name": "ring", "id": "i1", "version": "1.2.3", "metadata": {"node": "node-1"},
            "type": "io.nats.micro.v1.ping_response"});
        assert_eq!(read(DiscoveryVerb::Ping), identity);

        let endpoint = json!({"name": "set", "subject": "ring.set", "queue_group": "ring", "metadata": {}});
        assert_eq!(
            (&read(DiscoveryVerb::Info)["description"], &read(DiscoveryVerb::Info)["endpoints"][1]),
            (&json!("a ring"), &endpoint)
        );

        let started = read(DiscoveryVerb::Stats)["started"].as_str().unwrap().to_owned();
        assert!(OffsetDateTime::now_utc().format(&Rfc3339).unwrap() >= started && started.ends_with('Z'), "{started}");
    }

    #[test]
    fn requests_errors_and_times_are_counted_per_endpoint() {
        let service = MicroService::new(info("ring", "i1"));
        service.record("set", Duration::from_nanos(300), None);
        service.record("set", Duration::from_nanos(100), Some("too large"));
        service.record("no such endpoint", Duration::from_nanos(1), None);
        service.set_data("set", json!({"partitions": [1, 2]}));

        let stats: Value = serde_json::from_slice(&service.response_for(DiscoveryVerb::Stats, |_| true)).unwrap();
        let expected = json!({"name": "set", "subject": "ring.set", "queue_group": "ring", "num_requests": 2,
            "num_errors": 1, "last_error": "too large", "processing_time": 400, "average_processing_time": 200,
            "data": {"partitions": [1, 2]}});

        assert_eq!(stats["endpoints"][1], expected);
        assert_eq!(stats["endpoints"][0]["num_requests"], 0);
    }

    #[test]
    fn names_become_one_subject_token() {
        let service = MicroService::new(info("a.b *", "c>"));
        assert_eq!((service.info.name.as_str(), service.info.id.as_str()), ("a-b--", "c-"));
    }
}
