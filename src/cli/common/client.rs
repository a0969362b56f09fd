//! The options that all client commands share (ring, NATS connection, output format), and sending one request to the
//! ring.
//!
//! Start at `ClientArgs::request`. Every attempt of a request has the same request ID, so a write is executed once.
//!
//! The request goes to any node, which forwards it to the owner. An error message ends with a *verdict*, which says
//! whether the request was executed, and *advice*, which says what to do next.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use clap::error::ErrorKind;
use clap::{ArgMatches, Args, ColorChoice, Command, FromArgMatches};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::Deserialize;

use super::denial::denial_of;
use super::exit::{CliError, Code};
use super::login;
use super::output::{Output, print_warning};
use super::setting_flags::{SettingArgs, connection_flags, described_flags};
use super::status_text::while_suspended;
use crate::admin::Admin;
use crate::cache::table::find;
use crate::client::RingClient;
use crate::config::{ConfigError, NatsConfig, ResolvedSettings, parse, resolve_for_command};
use crate::connect::{ConnectError, ConnectOptions, Connection, ELECTION_TIMEOUT, Probe};
use crate::rpc::nats::NatsBus;
use crate::rpc::status::Suspended;
use crate::rpc::{
    Bus, BusError, CallError, Message, REQUEST_ID_HEADER, RETRY_AGE_HEADER, Rejection, RequestError, subject,
};
use crate::types::{ErrorCode, Executed, JsonText, NOT_EXECUTED, NodeName, RandomSource, RequestId, RingName};

/// Default for `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a failure takes outside a cluster.
const SILENT_WAIT_MAX: Duration = Duration::from_secs(10);
/// Tells a node how long to wait for an owner, in milliseconds.
const TIMEOUT_HEADER: &str = "Nats-Ring-Timeout-Ms";
/// How long to wait for a response before sending a second attempt.
const RESEND_AFTER: Duration = Duration::from_secs(1);
/// How long to wait for the response to a request that only checks something.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval while another caller loads the entry.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A node's timeout is this much shorter than the client's, so that its error arrives in time.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

/// The ring of the command that this process runs.
static COMMAND_RING: OnceLock<RingName> = OnceLock::new();

/// Makes the commands that the error suggests act on the same ring as the one that has failed.
pub(in crate::cli) fn with_ring_in_advice(failure: CliError) -> CliError {
    match COMMAND_RING.get() {
        Some(ring) => CliError::new(failure.code, ring.add_to_commands(&failure.message)),
        None => failure,
    }
}

#[derive(Args)]
#[command(args(described_flags("platform", "Ring name [default: cache-platform]")), args(connection_flags()))]
struct ClientFlags {
    #[command(flatten)]
    settings: SettingArgs,
    /// Print JSON, one document per line
    #[arg(long)]
    json: bool,
    /// Timeout for connecting and for each response, such as 500ms [default: 5s, or 30s for JetStream in a cluster]
    #[arg(long, value_name = "DURATION", value_parser = crate::types::parse_duration)]
    timeout: Option<Duration>,
    /// When to use colour; auto means on a terminal unless NO_COLOR is set
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    color: ColorChoice,
}

/// Parsing resolves the settings, so that no command can miss the settings file. If that fails, the error is of the
/// kind [`ErrorKind::Io`].
#[derive(Clone)]
pub(in crate::cli) struct ClientArgs {
    pub(in crate::cli) settings: Arc<ResolvedSettings>,
    pub(in crate::cli) platform: RingName,
    pub(in crate::cli) json: bool,
    pub(in crate::cli) timeout: Option<Duration>,
    color: ColorChoice,
}

impl Args for ClientArgs {
    fn augment_args(command: Command) -> Command {
        ClientFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ClientArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Self::resolve(ClientFlags::from_arg_matches(matches)?).map_err(|error| clap::Error::raw(ErrorKind::Io, error))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl ClientArgs {
    fn resolve(ClientFlags { settings, json, timeout, color }: ClientFlags) -> Result<Self, ConfigError> {
        let (settings, warning) = resolve_for_command(settings.0)?;
        if let Some(warning) = warning {
            print_warning(&warning);
        }

        let platform: RingName = settings.value("platform", parse::name)?;
        let _ = COMMAND_RING.set(platform.clone());

        Ok(Self { settings: Arc::new(settings), platform, json, timeout, color })
    }

    pub(in crate::cli) fn output(&self) -> Output {
        Output::stdout(self.json, self.color)
    }

    /// The timeout for connecting to NATS and for each response.
    pub(in crate::cli) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    pub(in crate::cli) fn connect_options(&self) -> Result<ConnectOptions, CliError> {
        login::connect_options(&NatsConfig::new(self.settings.nats()?)?, self.timeout())
    }

    /// Connects to NATS.
    pub(in crate::cli) async fn connect(&self) -> Result<Connection, CliError> {
        Ok(self.open_connection(&self.connect_options()?).await?)
    }

    /// Without `--timeout`, the command outlasts an election.
    pub(in crate::cli) async fn open_connection(&self, options: &ConnectOptions) -> Result<Connection, ConnectError> {
        if self.timeout.is_some() {
            return Connection::open(options).await;
        }

        let explain_wait = async {
            tokio::time::sleep(SILENT_WAIT_MAX).await;
            print_warning(&format!("waiting up to {ELECTION_TIMEOUT:?} for JetStream; --timeout shortens the wait"));

            std::future::pending().await
        };

        tokio::select! {
            result = Connection::open_patiently(options, ELECTION_TIMEOUT) => result,
            never = explain_wait => never,
        }
    }

    /// Connects without requiring JetStream, because nodes can respond while it is unavailable.
    async fn connect_core(&self) -> Result<Connection, CliError> {
        Ok(Connection::open_core(&self.connect_options()?).await?)
    }

    /// Opens the ring's admin interface.
    pub(in crate::cli) async fn admin(&self) -> Result<Admin, CliError> {
        self.admin_over(&self.connect().await?).await
    }

    pub(in crate::cli) async fn admin_over(&self, connection: &Connection) -> Result<Admin, CliError> {
        Ok(Admin::open_with_timeout(connection, &self.platform, connection.jetstream_timeout()).await?)
    }

    /// Connects a client that sends each call directly to the key's owner.
    pub(in crate::cli) async fn ring_client(&self) -> Result<RingClient, CliError> {
        let client = RingClient::connect_over(&self.connect().await?, &self.platform).await;

        client.map_err(|error| CliError::new(Code::NoRing, error.to_string()))
    }

    /// Opens a core NATS bus.
    pub(in crate::cli) async fn bus(&self) -> Result<Arc<dyn Bus>, CliError> {
        let connection = self.connect_core().await?;
        connection.move_if_unanswered(&self.ring_probe()).await;

        Ok(Arc::new(NatsBus::new(connection)))
    }

    /// A query that any node answers.
    fn ring_probe(&self) -> Probe {
        Probe::new(subject::entry(&self.platform, "alerts"))
    }

    /// Runs `send`, whose own retries follow the connection to a better server. Repeats it if it reached nobody.
    async fn send_on_any_server<F>(&self, connection: &Connection, send: impl Fn() -> F) -> F::Output
    where
        F: Future<Output = Result<Message, RequestError>>,
    {
        let probe = self.ring_probe();
        let move_if_slow = async {
            connection.move_for(&probe, &connection.await_better_server(&probe).await).await;
            std::future::pending().await
        };

        let response = tokio::select! {
            response = send() => response,
            never = move_if_slow => never,
        };

        let has_reached_nobody = matches!(response, Err(RequestError::NoResponders(_)));
        if has_reached_nobody && connection.move_if_unanswered(&probe).await { send().await } else { response }
    }

    /// Sends one request to `<ring>.<operation>` and returns the response's raw JSON.
    pub(in crate::cli) async fn request(&self, operation: &str, body: String) -> Result<String, CliError> {
        let connection = self.connect_core().await?;
        let bus = NatsBus::new(connection.clone());
        let timeout = self.timeout();
        let node_timeout = timeout.saturating_sub(TIMEOUT_MARGIN).max(timeout / 2);

        let headers = vec![
            (TIMEOUT_HEADER.to_owned(), node_timeout.as_millis().max(1).to_string()),
            // All attempts share one request ID, so a write is executed once.
            (REQUEST_ID_HEADER.to_owned(), RequestId::generate(&RandomSource::real()).to_string()),
        ];

        let request = Message { subject: subject::entry(&self.platform, operation), headers, ..Message::default() };
        let request = Message { payload: Bytes::from(body), ..request };

        // A cheap request should reach the next owner soon. A query of all partitions can be slow on a healthy ring.
        let backoff_factor = if find(operation).is_ok() || operation == "alerts" { 1 } else { 2 };
        let send = || send_with_retries(&bus, request.clone(), timeout, backoff_factor);
        let mut response = tokio::select! {
            response = Box::pin(self.send_on_any_server(&connection, send)) => response,
            failure = denial_of(&request.subject) => return Err(failure),
        };

        if matches!(response, Err(RequestError::NoResponders(_))) && self.has_responding_node(&bus).await {
            return Err(self.unsupported_failure(operation));
        }

        if is_loading(&response) {
            // The owner waits only briefly for a load, so poll.
            let poll_until_loaded = async {
                while is_loading(&response) {
                    tokio::time::sleep(LOAD_POLL_INTERVAL).await;
                    response = send().await;
                }
            };

            let _ = tokio::time::timeout(timeout, poll_until_loaded).await;
        }

        let is_read_only = matches!(operation, "keys" | "count" | "hot" | "stats" | "alerts")
            || find(operation).is_ok_and(|spec| spec.is_read_only);
        parse_response(response.map_err(|error| self.no_response_failure(&error, is_read_only))?)
    }

    async fn has_responding_node(&self, bus: &NatsBus) -> bool {
        let subject = subject::entry(&self.platform, "alerts");
        bus.request(&subject, Vec::new(), Bytes::new(), CHECK_TIMEOUT).await.is_ok()
    }

    fn unsupported_failure(&self, operation: &str) -> CliError {
        let message = format!(
            "ring '{}' is running, but has no command '{operation}', so it runs workers: check --platform, or use \
             'nats-ring state' for the state of workers",
            self.platform
        );

        CliError::new(Code::NoRing, message)
    }

    /// Adds a node's own status to a failure to read the ring's bucket, because nodes may still serve while JetStream
    /// is unavailable.
    pub(in crate::cli) async fn with_node_status(&self, failure: CliError) -> CliError {
        #[derive(Deserialize)]
        struct NodeStatsResponse {
            node: NodeStatusFields,
        }

        #[derive(Deserialize)]
        struct NodeStatusFields {
            name: NodeName,
            phase: String,
            suspended: Option<Suspended>,
        }

        if failure.code != Code::Nats {
            return failure;
        }

        let Ok(response) = self.request("stats", String::new()).await else { return failure };
        let Ok(NodeStatsResponse { node }) = serde_json::from_str(&response) else { return failure };

        let serving = node.suspended.map_or(String::new(), |suspended| format!(", {}", while_suspended(suspended)));
        CliError::new(
            failure.code,
            format!("{}; node '{}' reports: {}{serving}", failure.message, node.name, node.phase),
        )
    }

    fn no_response_failure(&self, error: &RequestError, is_read_only: bool) -> CliError {
        match error {
            RequestError::NoResponders(_) => CliError::new(
                Code::NoRing,
                format!("no node of ring '{}' responds: check --platform and --nats, or start a node", self.platform),
            ),
            RequestError::Timeout(_, timeout) if is_read_only => {
                CliError::new(Code::Unknown, format!("no response within {timeout:?}: retry with a longer --timeout"))
            }
            // The deadline counts from the request's arrival at NATS, and this client's own link may have delayed it.
            RequestError::Timeout(_, timeout) => CliError::new(
                Code::Unknown,
                format!(
                    "no response within {timeout:?}; the request may have been executed or may still be executed \
                     later: retry (with a longer --timeout) only if executing it twice is harmless"
                ),
            ),
            RequestError::NotSent(error @ BusError::TooLarge { .. }) => {
                CliError::new(Code::Usage, format!("request not sent: {error}: use a smaller value"))
            }
            RequestError::NotSent(error) => {
                CliError::new(Code::TryAgain, format!("request not sent: {error}: try again"))
            }
        }
    }
}

/// Sends the request, and sends it again after one second, because NATS may deliver it to a frozen or partitioned node.
/// Each further wait is `backoff_factor` times the previous one.
async fn send_with_retries(
    bus: &dyn Bus,
    request: Message,
    timeout: Duration,
    backoff_factor: u32,
) -> Result<Message, RequestError> {
    let mut attempts = FuturesUnordered::new();
    let mut resend_after = RESEND_AFTER;
    let mut remaining = timeout;
    let mut best: Option<Result<Message, RequestError>> = None;

    loop {
        let Message { subject, mut headers, payload, .. } = request.clone();

        if remaining < timeout {
            headers.push((RETRY_AGE_HEADER.to_owned(), timeout.saturating_sub(remaining).as_millis().to_string()));
        }

        attempts.push(async move { bus.request(&subject, headers, payload, remaining).await });
        let resend_timer = tokio::time::sleep(resend_after.min(remaining));
        tokio::pin!(resend_timer);

        loop {
            tokio::select! {
                Some(response) = attempts.next() => {
                    if best.as_ref().is_none_or(|best| rank(&response) > rank(best)) {
                        best = Some(response);
                    }
                    // While another attempt is in flight, only a definitive response ends the wait.
                    let is_definitive = best.as_ref().is_some_and(|best| rank(best) == AttemptRank::Definitive);
                    if (attempts.is_empty() || is_definitive) && let Some(best) = best.take() {
                        return best;
                    }
                }
                () = &mut resend_timer, if remaining > resend_after => break,
            }
        }

        remaining = remaining.saturating_sub(resend_after);
        resend_after *= backoff_factor;
    }
}

/// Whether another caller is loading the entry.
fn is_loading(response: &Result<Message, RequestError>) -> bool {
    let body = response.as_ref().ok().and_then(|response| serde_json::from_slice(&response.payload).ok());
    body.is_some_and(|ErrorBody { error }| error.code == ErrorCode::Loading.as_str())
}

/// How much an attempt's result reveals about the request, from least to most. An undelivered attempt ranks lowest,
/// because it says nothing about whether another attempt was executed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum AttemptRank {
    /// The attempt reached no node.
    NotDelivered,
    TimedOut,
    /// An earlier attempt was executed, and its response may still be in flight.
    AlreadyExecuted,
    Definitive,
}

fn rank(response: &Result<Message, RequestError>) -> AttemptRank {
    let is_already_executed = |body: ErrorBody| body.error.code == ErrorCode::AnswerGone.as_str();
    match response {
        Ok(response) if serde_json::from_slice(&response.payload).is_ok_and(is_already_executed) => {
            AttemptRank::AlreadyExecuted
        }
        Ok(_) => AttemptRank::Definitive,
        Err(RequestError::Timeout(..)) => AttemptRank::TimedOut,
        Err(_) => AttemptRank::NotDelivered,
    }
}

#[derive(Deserialize)]
struct ErrorBody {
    error: ErrorText,
}

#[derive(Deserialize)]
struct ErrorText {
    code: String,
    message: String,
}

/// Returns the JSON of a response, or the error that it reports.
fn parse_response(response: Message) -> Result<String, CliError> {
    if let Ok(ErrorBody { error }) = serde_json::from_slice(&response.payload) {
        return Err(failure_from_error(&error));
    }

    let json = JsonText::parse(&response.payload).map_err(|error| {
        CliError::internal("the response is not JSON (another service may be using the ring's subjects)", error)
    })?;

    Ok(json.as_str().to_owned())
}

pub(in crate::cli) fn call_failure(error: CallError) -> CliError {
    failure_from_error(&ErrorText { code: error.code().to_owned(), message: error.to_string() })
}

/// The error's code decides the exit code. A verdict and advice are added only if the message has none.
fn failure_from_error(ErrorText { code, message }: &ErrorText) -> CliError {
    let error_code = ErrorCode::named(code).unwrap_or(ErrorCode::Internal);
    let (exit_code, verdict, advice) = match (error_code, error_code.executed()) {
        (ErrorCode::NotFound, _) => (Code::NotFound, None, "check the name"),
        (ErrorCode::PreconditionFailed, _) => (Code::TryAgain, Some(NOT_EXECUTED), "read the entry again"),
        (ErrorCode::Internal, _) => (Code::Internal, None, "see the log of the node that responded"),
        (_, Executed::No) => (Code::Usage, None, "correct the request"),
        (_, Executed::NotNow) => (Code::TryAgain, Some(NOT_EXECUTED), "safe to retry"),
        (_, Executed::Before) => (Code::Unknown, Some("already executed"), "read the entry to see the result"),
        (_, Executed::Perhaps) => {
            (Code::Unknown, Some("may have been executed"), "retry only if executing it twice is harmless")
        }
    };

    let rejection = Rejection::from_message(message);

    let mut hints = Vec::new();
    if !rejection.has_verdict() {
        hints.extend(verdict);
    }
    if !rejection.has_advice() {
        hints.push(advice);
    }

    let hint = hints.join(", ");
    let separator = if hint.is_empty() { "" } else { ": " };

    CliError::new(exit_code, format!("{message} ({code}){separator}{hint}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(payload: &'static str) -> Result<String, CliError> {
        parse_response(Message { payload: Bytes::from_static(payload.as_bytes()), ..Message::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_without_a_response_is_resent_with_its_id_and_age() {
        for (backoff_factor, retry_ages) in [(1, &["1000", "2000", "3000", "4000"][..]), (2, &["1000", "3000"])] {
            let bus = crate::rpc::mem::MemSwitch::new(1).bus();
            let mut frozen_node = bus.subscribe("ring.set", None, 16).await.unwrap();
            bus.flush().await.unwrap();
            let id = (REQUEST_ID_HEADER.to_owned(), "id".to_owned());
            let request = Message { subject: "ring.set".to_owned(), headers: vec![id.clone()], ..Message::default() };
            let response = send_with_retries(&bus, request, Duration::from_secs(5), backoff_factor).await;
            assert!(matches!(response, Err(RequestError::Timeout(..))), "{response:?}");

            let mut attempts = Vec::new();
            while let Ok(Some(attempt)) = tokio::time::timeout(RESEND_AFTER, frozen_node.next()).await {
                attempts.push(attempt.headers);
            }
            let retry = |age: &&str| vec![id.clone(), (RETRY_AGE_HEADER.to_owned(), (*age).to_owned())];
            let expected: Vec<_> = [vec![id.clone()]].into_iter().chain(retry_ages.iter().map(retry)).collect();
            assert_eq!(attempts, expected);
        }
    }

    #[test]
    fn a_response_is_returned_unchanged() {
        let text = r#"{"found":true,"value":12345678901234567890.10}"#;
        assert_eq!(read(text).unwrap(), text);
    }

    #[test]
    fn each_error_has_an_exit_code_that_says_whether_it_was_executed() {
        for (code, exit) in [
            ("bad_request", Code::Usage),
            ("too_large", Code::Usage),
            ("not_found", Code::NotFound),
            ("precondition_failed", Code::TryAgain),
            ("overloaded", Code::TryAgain),
            ("unavailable", Code::TryAgain),
            ("not_enough_replicas", Code::TryAgain),
            ("unknown", Code::Unknown),
            ("internal", Code::Internal),
        ] {
            let body = serde_json::json!({ "error": { "code": code, "message": "it\nis so" } }).to_string();
            let failure = read(Box::leak(body.into_boxed_str())).unwrap_err();
            assert_eq!(failure.code, exit, "{code}");
            assert_eq!(failure.to_string().lines().count(), 1, "{failure}");
        }

        assert_eq!(read("hello").unwrap_err().code, Code::Internal);
    }

    #[test]
    fn the_verdict_and_the_advice_appear_once() {
        for (code, message, hint) in [
            ("precondition_failed", "not executed: the key exists", ": read the entry again"),
            ("precondition_failed", "the key exists; nothing was executed", ": read the entry again"),
            ("unavailable", "not executed: no owner; safe to retry", ""),
            ("unavailable", "no owner", ": not executed, safe to retry"),
            ("unknown", "outcome unknown: no response; read the key before retrying", ""),
            ("unknown", "no response", ": may have been executed, retry only if executing it twice is harmless"),
            ("bad_request", "the prefix is empty; use all", ""),
        ] {
            let failure = failure_from_error(&ErrorText { code: code.to_owned(), message: message.to_owned() });
            assert_eq!(failure.message, format!("{message} ({code}){hint}"));
        }
    }

    #[test]
    fn a_partly_applied_invalidation_is_never_reported_as_not_executed() {
        let partly = "the invalidation may have been applied to some partitions and should be repeated";
        let error = ErrorText { code: "unknown".to_owned(), message: format!("{partly}: no owner") };
        let text = failure_from_error(&error).message;

        assert!(text.matches(partly).count() == 1 && !text.contains("executed"), "{text}");
    }
}
