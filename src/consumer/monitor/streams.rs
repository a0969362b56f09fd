//! Checks a ring's streams for the settings and faults that reading alone would not reveal.

use crate::consumer::context::ConsumerContext;
use crate::consumer::jetstream::fitness::{Severity, StreamRole, flaws_of};
use crate::consumer::jetstream::mirror::OriginCheck;
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::letters::LetterFindings;
use crate::consumer::prepared::shared::PreparedStream;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::consumer) struct StreamFindings {
    /// Why messages may not be handled as promised.
    pub(in crate::consumer) problem: Option<String>,
    /// Settings that do harm only when something else happens.
    pub(in crate::consumer) warnings: Vec<String>,
    /// Why the failure of one server would lose dead letters.
    pub(in crate::consumer) weakness: Option<String>,
}

pub(in crate::consumer) struct StreamMonitor<'a> {
    consumer: &'a ConsumerContext,
    role: &'a StreamRole,
    prepared: Option<&'a PreparedStream>,
    origins: OriginCheck,
    latest: StreamFindings,
}

impl<'a> StreamMonitor<'a> {
    pub(in crate::consumer) fn new(
        consumer: &'a ConsumerContext,
        role: &'a StreamRole,
        prepared: Option<&'a PreparedStream>,
    ) -> Self {
        Self { consumer, role, prepared, origins: OriginCheck::default(), latest: StreamFindings::default() }
    }

    /// Logs what is new. `None` if the stream cannot be read. One node is enough to check the origins of a mirror.
    pub(in crate::consumer) async fn check(&mut self, checks_origins: bool) -> Option<StreamFindings> {
        let stream = self.consumer.fetch_stream().await.ok()?;
        let mut findings = StreamFindings::default();

        if let Some(prepared) = self.prepared {
            prepared.observe(&stream);
            findings.problem = stream.check_unchanged(&prepared.layout).err();
        }

        for flaw in flaws_of(&stream, self.role) {
            match flaw.severity {
                Severity::Impossible => _ = findings.problem.get_or_insert(flaw.to_string()),
                Severity::Harmful => findings.warnings.push(flaw.to_string()),
            }
        }

        if findings.problem.is_none() && checks_origins {
            findings.problem = self.origins.problem(&self.consumer.client, &stream).await;
        }

        let letters = self.check_letters(&stream).await;
        findings.warnings.extend(letters.warnings);
        findings.weakness = letters.weakness;

        self.log_changes(&findings, stream.state.last_seq);
        self.latest = findings.clone();

        Some(findings)
    }

    /// Nothing stalls until a message fails, and its key then raises the alert.
    async fn check_letters(&self, consumed: &StreamInfo) -> LetterFindings {
        let ConsumerContext { letters, client, clock, ring, .. } = self.consumer;
        let Some(letters) = letters else { return LetterFindings::default() };

        letters.check(client, &**clock, ring, consumed).await
    }

    fn log_changes(&self, findings: &StreamFindings, sequence: u64) {
        for warning in findings.warnings.iter().filter(|warning| !self.latest.warnings.contains(warning)) {
            tracing::warn!("{warning}");
        }

        if findings.problem != self.latest.problem {
            let text = findings.problem.as_deref().unwrap_or("this node finds no more faults in the stream");
            tracing::warn!(sequence, "{text}");
        }
    }
}
