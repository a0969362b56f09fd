//! Sends probes through a connection, and through the other servers that it could use.

use std::pin::pin;
use std::time::Duration;

use async_nats::HeaderMap;
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::Connection;
use crate::connect::raw::{LARGE_MESSAGE_BYTES, Probe, ScoutFailure, ScoutReport, ScoutTask, known_addresses, scout};
use crate::connect::request::ExpectedResponder;
use crate::types::Backoff;

/// A probe is repeated, because its receiver may have reconnected.
const REPEAT_INTERVAL: Duration = Duration::from_millis(250);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const SCOUTS_MAX: usize = 16;
/// Scouts for a cluster's only address, which may be that of a load balancer.
const SCOUTS_PER_SHARED_ADDRESS: usize = 6;
/// How long work may take before a better server is sought, and the timeout of the scouts that seek it.
const SEEK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long scouts go one at a time after one has met a connection limit.
const FULL_MEMORY: Duration = Duration::from_secs(600);
const SEEK_PAUSE_MAX: Duration = Duration::from_secs(2);

impl Connection {
    /// Repeats the probe until it has an accepted response. The caller sets the time limit.
    pub(crate) async fn probe(&self, probe: &Probe) -> Bytes {
        let mut attempts = FuturesUnordered::new();

        loop {
            attempts.push(self.probe_once(probe));

            let mut pause = pin!(sleep(REPEAT_INTERVAL));
            let mut responses = attempts.by_ref().filter_map(std::future::ready);
            tokio::select! {
                biased;
                Some(response) = responses.next() => return response,
                () = &mut pause => {}
            }
        }
    }

    async fn probe_once(&self, Probe { subject, headers, payload, accepts }: &Probe) -> Option<Bytes> {
        let mut map = HeaderMap::new();
        headers.iter().for_each(|(name, value)| map.append(name.as_str(), value.as_str()));

        let headers = (!map.is_empty()).then_some(map);
        let subject = subject.as_str().into();
        let request =
            self.inbox().request(ExpectedResponder::Server, subject, headers, payload.clone(), ATTEMPT_TIMEOUT);

        let response = request.await.ok()?.payload;
        accepts(&response).then_some(response)
    }

    /// Whether a message that needs packets of the largest size travels to the server and back in time.
    pub(crate) async fn carries_large(&self, timeout: Duration) -> bool {
        let payload = vec![b' '; LARGE_MESSAGE_BYTES.min(self.max_payload())];
        self.inbox().echo(payload.into(), timeout).await.is_ok()
    }

    /// Does a scout's task on this connection itself.
    pub(crate) async fn scout_own_server(&self, task: ScoutTask<'_>) -> ScoutReport {
        let server_name = self.server_name();
        let address = self.inner.server_choice.as_ref().and_then(|choice| choice.current());
        let responses = task.probes.iter().map(|probe| timeout(task.timeout, self.probe(probe)).map(Result::ok));
        let (has_large, responses) = tokio::join!(self.carries_large(task.timeout), join_all(responses));

        ScoutReport { server_name, address, has_lost_large: !has_large, responses }
    }

    /// Sends a scout to every known address. Returns `None` if the servers reject scouts, and for a supplied client,
    /// whose options are not known.
    pub(crate) async fn scout_servers(&self, task: ScoutTask<'_>) -> Option<Vec<ScoutReport>> {
        let resolved = self.resolved_options()?;
        let addresses = known_addresses(self.client(), Some(resolved)).await;
        resolved.tls.reload().await;

        let is_shared = addresses.len() == 1 && self.is_clustered();
        let count = if is_shared { SCOUTS_PER_SHARED_ADDRESS } else { addresses.len().min(SCOUTS_MAX) };
        let addresses = Vec::from_iter(addresses.iter().cycle().take(count));
        let scouts = addresses.into_iter().map(|address| scout(address, resolved, self.client().new_inbox(), task));

        send_scouts(scouts.collect(), &self.inner.last_full_at).await
    }

    /// Runs `work`, which must have a deadline and be safe to repeat. If it is slow and only another server answers
    /// the probe, starts it again on that server.
    pub(crate) async fn on_server_that_answers<F: Future>(&self, probe: &Probe, work: impl Fn() -> F) -> F::Output {
        let other = tokio::select! {
            biased;
            output = Box::pin(work()) => return output,
            other = self.await_better_server(probe).boxed() => other,
        };

        self.move_for(probe, &other).await;
        Box::pin(work()).await
    }

    /// Never returns while the present server is as good as any.
    pub(crate) async fn await_better_server(&self, probe: &Probe) -> ScoutReport {
        let mut pause = Backoff::new(SEEK_TIMEOUT, SEEK_PAUSE_MAX);

        loop {
            sleep(pause.next_delay()).await;

            if let Some(other) = self.better_server(probe).await {
                return other;
            }
        }
    }

    /// Changes server if the probe is answered only through another one, and returns whether it did.
    pub(crate) async fn move_if_unanswered(&self, probe: &Probe) -> bool {
        let Some(other) = self.better_server(probe).await else { return false };

        self.move_for(probe, &other).await;
        true
    }

    /// A server through which the probe is answered, unless the present one is such a server.
    async fn better_server(&self, probe: &Probe) -> Option<ScoutReport> {
        if !self.has_other_servers() {
            return None;
        }

        let scouting = async {
            sleep(REPEAT_INTERVAL).await;

            let task = ScoutTask { probes: std::slice::from_ref(probe), sends_large: false, timeout: SEEK_TIMEOUT };
            self.scout_servers(task).await
        };

        let mut reports = tokio::select! {
            biased;
            () = self.wait_for_denial(&probe.subject) => return None,
            _ = self.probe(probe) => return None,
            reports = scouting => reports?,
        };
        reports.retain(|report| report.responses.iter().all(Option::is_some));

        let is_only_busy = reports.iter().any(|report| report.server_name == self.server_name());
        if is_only_busy { None } else { reports.into_iter().next() }
    }

    /// Moves to the server that `better_server` has found.
    pub(crate) async fn move_for(&self, probe: &Probe, other: &ScoutReport) {
        tracing::warn!(
            connection = self.inner.events.connection(),
            server = self.server_name(),
            "requests to {} get no response through this server: trying another server",
            probe.subject
        );

        self.move_to(other).await;
    }

    /// A probe of this endpoint of the JetStream API.
    pub(crate) fn jetstream_probe(&self, endpoint: &str, accepts: fn(&[u8]) -> bool) -> Probe {
        let subject = match self.configured_domain() {
            Some(domain) => format!("$JS.{domain}.API.{endpoint}"),
            None => format!("$JS.API.{endpoint}"),
        };

        Probe { accepts, ..Probe::new(subject) }
    }
}

/// Sends the scouts together, or one at a time if one has recently met a connection limit. Near an account's limit, each
/// server admits a scout by its own count, and then closes other clients' connections to remove the excess.
#[allow(clippy::disallowed_methods)] // This time decides nothing about the ring.
async fn send_scouts<F>(scouts: Vec<F>, last_full_at: &Mutex<Option<Instant>>) -> Option<Vec<ScoutReport>>
where
    F: Future<Output = Result<ScoutReport, ScoutFailure>>,
{
    let last_full_at = || last_full_at.lock();
    let is_near_limit = last_full_at().is_some_and(|at| at.elapsed() < FULL_MEMORY);

    let mut results = Vec::new();
    if is_near_limit {
        for scout in scouts {
            results.push(scout.await);
        }
    } else {
        results = join_all(scouts).await;
    }

    if results.iter().any(|result| matches!(result, Err(ScoutFailure::Full))) {
        *last_full_at() = Some(Instant::now());

        if !is_near_limit {
            tracing::warn!(
                "NATS has reached a connection limit, so a probe of its servers failed and may have disconnected other \
                 clients: raise max_connections, to leave room for one more connection per server and process"
            );
        }
    }

    let is_rejected = results.iter().any(|result| matches!(result, Err(ScoutFailure::Rejected | ScoutFailure::Full)));
    let reports = Vec::from_iter(results.into_iter().flatten());
    (!reports.is_empty() || !is_rejected).then_some(reports)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn after_a_connection_limit_scouts_go_one_at_a_time_for_a_while() {
        let last_full_at = Mutex::default();
        let mut peaks = Vec::new();

        for failure in [ScoutFailure::Rejected, ScoutFailure::Full, ScoutFailure::Silent, ScoutFailure::Silent] {
            let connected = Cell::new(0);
            let peak = Cell::new(0);
            let scout = || async {
                connected.set(connected.get() + 1);
                peak.set(peak.get().max(connected.get()));
                sleep(SEEK_TIMEOUT).await;

                connected.set(connected.get() - 1);
                Err(failure)
            };

            send_scouts(vec![scout(), scout(), scout()], &last_full_at).await;
            peaks.push(peak.get());
            sleep(FULL_MEMORY * 2 / 3).await;
        }

        assert_eq!(peaks, [3, 3, 1, 3]);
    }

    #[cfg(feature = "cli")]
    #[tokio::test(start_paused = true)]
    async fn a_connection_limit_is_logged_once_while_it_lasts() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        let _default = tracing::subscriber::set_default(subscriber);

        let last_full_at = Mutex::default();
        let mut warnings = Vec::new();

        for failure in [ScoutFailure::Silent, ScoutFailure::Full, ScoutFailure::Full] {
            send_scouts(vec![std::future::ready(Err(failure))], &last_full_at).await;

            let text = std::fs::read_to_string(log.path()).unwrap();
            warnings.push(text.matches("raise max_connections").count());
        }

        assert_eq!(warnings, [0, 1, 1]);
    }
}
