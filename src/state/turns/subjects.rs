//! Decides which messages a turn may publish. A message that is committed cannot be taken back, so everything that
//! would keep it from being stored is checked beforehand.

use crate::consumer::is_literal_token;
use crate::service::Grant;
use crate::state::data::rows::{MessageId, OutgoingMessage};
use crate::types::{RingName, covers};

const MESSAGE_ID_MAX_BYTES: usize = 256;
const SUBJECT_MAX_BYTES: usize = 1024;
const HEADERS_MAX_BYTES: usize = 32 * 1024;

/// The `Nats-Msg-Id` of a message that has none of its own. Epochs are never reused within a ring, even after metadata
/// loss.
pub(in crate::state) fn message_id(grant: &Grant, id: MessageId) -> String {
    format!("{}.{}.{id}", grant.token.ring.simple(), grant.partition)
}

/// The inverse of `message_id`. `None` if the text is not an ID of this partition.
pub(in crate::state) fn parse_message_id(grant: &Grant, text: &str) -> Option<MessageId> {
    let id = MessageId::parse(text.splitn(3, '.').nth(2)?)?;
    (message_id(grant, id) == text).then_some(id)
}

pub(in crate::state) fn matches_pattern(pattern: &str, subject: &str) -> bool {
    // A wildcard does not grant the server's API or another client's inbox.
    if subject.starts_with(['$', '_']) && pattern.starts_with(['*', '>']) {
        return false;
    }

    covers(pattern, subject)
}

#[derive(Debug)]
pub(in crate::state) struct PublishRules {
    pub(in crate::state) ring: RingName,
    pub(in crate::state) patterns: Vec<String>,
}

impl PublishRules {
    /// # Errors
    /// Why the message may not be published.
    pub(in crate::state) fn check(&self, message: &OutgoingMessage) -> Result<(), String> {
        self.check_subject(&message.subject)?;

        let header_bytes: usize = message.headers.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
        if header_bytes > HEADERS_MAX_BYTES {
            return Err(format!(
                "the headers of a message have {header_bytes} bytes, over the limit of {HEADERS_MAX_BYTES}"
            ));
        }

        message.headers.iter().try_for_each(|(name, value)| check_header(name, value))
    }

    fn check_subject(&self, subject: &str) -> Result<(), String> {
        let reason = if subject.len() > SUBJECT_MAX_BYTES || !subject.split('.').all(is_literal_token) {
            format!("expected up to {SUBJECT_MAX_BYTES} bytes without wildcards, spaces or empty tokens")
        } else if subject.split('.').next() == Some(self.ring.as_str()) {
            "subjects that start with the ring's name are reserved for its calls".to_owned()
        } else if self.patterns.is_empty() {
            "no subject is allowed; list the subjects in the setting 'publish'".to_owned()
        } else if !self.patterns.iter().any(|pattern| matches_pattern(pattern, subject)) {
            format!("the setting 'publish' allows only {}", self.patterns.join(", "))
        } else {
            return Ok(());
        };

        Err(format!("cannot publish to '{:.100}': {reason}", subject.escape_debug().to_string()))
    }
}

/// # Errors
/// Why an imported message may not have this `Nats-Msg-Id`.
pub(in crate::state) fn check_message_id(id: &str) -> Result<(), String> {
    if (1..=MESSAGE_ID_MAX_BYTES).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }

    Err(format!("the ID of a message must be 1 to {MESSAGE_ID_MAX_BYTES} bytes of printable ASCII without spaces"))
}

fn check_header(name: &str, value: &str) -> Result<(), String> {
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
    let is_reserved = name.get(..5).is_some_and(|start| start.eq_ignore_ascii_case("nats-"));

    let reason = if !is_name {
        "a name must be printable ASCII without spaces or colons"
    } else if is_reserved {
        "names that start with 'Nats-' are reserved"
    } else if value.contains(['\r', '\n']) {
        "a value must not contain a line break"
    } else {
        return Ok(());
    };

    Err(format!("cannot publish the header '{:.64}': {reason}", name.escape_debug().to_string()))
}
