//! Keeps a response from acting as a request, whatever reply subject the caller chose.
//!
//! NATS checks a response against the permissions of the node, not those of the caller. A custom inbox cannot be told
//! from another ring's command or a stream's subject, and the server hides the reply subjects of other accounts. Such
//! responses therefore carry [`RESPONSE_MARKS`].

/// Marks a message that a node must not execute. All releases honour it on the subjects for plain clients.
pub(crate) const NOP_HEADER: &str = "Nats-Ring-Nop";

/// The headers of a response whose destination is not known to be an inbox.
pub(crate) const RESPONSE_MARKS: [(&str, &str); 3] = [
    (NOP_HEADER, "1"),
    // No stream can have this name, so every stream rejects the message.
    ("Nats-Expected-Stream", "."),
    // From NATS 2.12 on, the JetStream API rejects the message too, even if it was imported under another prefix.
    ("Nats-Required-Api-Level", "999999"),
];

/// An upper bound on what [`RESPONSE_MARKS`] count against `max_payload`.
pub(super) const RESPONSE_MARKS_MAX_BYTES: usize = 96;

const STANDARD_INBOX_PREFIX: &str = "_INBOX";

/// Adds [`RESPONSE_MARKS`] to a response's headers.
///
/// The server finds a header by searching all of them for its name, and can miss it if the name also occurs in another
/// header, such as an error that quotes the request. That search is case-sensitive.
pub(crate) fn add_response_marks(headers: &mut Vec<(String, String)>) {
    for text in headers.iter_mut().flat_map(|(name, value)| [name, value]) {
        for (mark, _) in RESPONSE_MARKS {
            if text.contains(mark) {
                *text = text.replace(mark, &mark.to_ascii_lowercase());
            }
        }
    }

    headers.extend(RESPONSE_MARKS.map(|(name, value)| (name.to_owned(), value.to_owned())));
}

/// Whether `subject` has the standard inbox prefix, or one such as `_INBOX_app`.
pub(crate) fn is_standard_inbox(subject: &str) -> bool {
    subject.starts_with(STANDARD_INBOX_PREFIX)
}

/// Whether `subject` has the configured prefix of `own_inbox`, which is `<prefix>.<id>.`, and an ID of the same length.
pub(super) fn shares_inbox_prefix(subject: &str, own_inbox: &str) -> bool {
    let prefix = own_inbox.trim_end_matches('.').trim_end_matches(|character| character != '.');

    // The prefix alone is not enough, because it may also be the name of a ring.
    let id_length = |inbox: &str| inbox.strip_prefix(prefix)?.find('.');
    id_length(subject).is_some_and(|length| Some(length) == id_length(own_inbox))
}
