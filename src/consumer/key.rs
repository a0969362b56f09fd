//! Finds the key of a message in its subject, a header or its JSON body.

use std::fmt;
use std::str::FromStr;

use super::error::ConsumerError;
use super::handler::StreamMessage;
use crate::types::{escape_bytes, json_field, strip_bom, unescape_bytes};

pub(super) const KEY_MAX_BYTES: usize = 1024;
const SOURCES_MAX: usize = 16;
/// Starts the stored text of several sources.
const LIST_PREFIX: &str = "first:";

/// The part of a message that is its key. Messages with the same key are handled in order, by the key's owner.
///
/// ```
/// use nats_ring::consumer::MessageKey;
///
/// assert_eq!("token:2,3".parse::<MessageKey>()?, MessageKey::Tokens(vec![2, 3]));
/// assert_eq!("json:customer.id".parse::<MessageKey>()?, MessageKey::JsonField("customer.id".into()));
/// # Ok::<(), nats_ring::BoxError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum MessageKey {
    /// The whole subject, as the stream stores it.
    Subject,
    /// The subject's tokens at these positions, counted from 1, joined by dots.
    Tokens(Vec<usize>),
    /// The first value of this header. The name is case-insensitive.
    Header(String),
    /// A string or number in a JSON body. Dots separate the names of nested fields.
    JsonField(String),
    /// The first of these that the message has. As text, they are separated by commas.
    FirstOf(Vec<MessageKey>),
}

impl MessageKey {
    /// `None` if the key is missing, empty, too long or not UTF-8. In the last case no later source is tried, because
    /// different keys could share its value.
    pub(super) fn of(&self, message: &StreamMessage) -> Option<String> {
        String::from_utf8(self.bytes_of(message)?).ok()
    }

    fn bytes_of(&self, message: &StreamMessage) -> Option<Vec<u8>> {
        let key = match self {
            Self::Subject => unescape_bytes(&message.subject).into_owned(),
            Self::Tokens(positions) => unescape_bytes(&joined_tokens(&message.subject, positions)?).into_owned(),
            Self::Header(name) => unescape_bytes(message.header(name)?).into_owned(),
            Self::JsonField(path) => json_key_bytes(&message.payload, path)?,
            Self::FirstOf(sources) => sources.iter().find_map(|source| source.bytes_of(message))?,
        };

        (1..=KEY_MAX_BYTES).contains(&key.len()).then_some(key)
    }

    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::Subject => true,
            Self::Tokens(positions) => !positions.is_empty() && !positions.contains(&0),
            Self::Header(name) => !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':'),
            Self::JsonField(path) => path.split('.').all(|name| !name.is_empty() && name != "$"),
            Self::FirstOf(sources) => {
                let is_single = |source: &Self| !matches!(source, Self::FirstOf(_)) && source.is_valid();
                (1..=SOURCES_MAX).contains(&sources.len()) && sources.iter().all(is_single)
            }
        }
    }
}

fn joined_tokens(subject: &str, positions: &[usize]) -> Option<String> {
    let token = |position: &usize| subject.split('.').nth(position.checked_sub(1)?);
    let tokens: Option<Vec<&str>> = positions.iter().map(token).collect();

    Some(tokens?.join("."))
}

fn json_key_bytes(body: &[u8], path: &str) -> Option<Vec<u8>> {
    match json_key(body, path) {
        Some(key) => Some(key.into_bytes()),
        None if str::from_utf8(body).is_ok() => None,
        None => {
            let key = json_key(escape_bytes(body).as_bytes(), path)?;
            Some(unescape_bytes(&key).into_owned())
        }
    }
}

/// Values stay text, so that a large number is not rounded.
fn json_key(body: &[u8], path: &str) -> Option<String> {
    let mut names = path.split('.');
    let mut json = json_field(strip_bom(body), names.next()?).ok()??;

    for name in names {
        json = json_field(json.as_bytes(), name).ok()??;
    }

    match json.as_bytes().first()? {
        b'"' => serde_json::from_str(json).ok(),
        b'-' | b'0'..=b'9' => Some(json.to_owned()),
        _ => None,
    }
}

fn parse_source(text: &str) -> Option<MessageKey> {
    let (kind, argument) = text.split_once(':').unwrap_or((text, ""));
    let argument = argument.trim();

    match kind.trim().to_ascii_lowercase().as_str() {
        "subject" if argument.is_empty() => Some(MessageKey::Subject),
        "token" | "tokens" => {
            let positions: Option<_> = argument.split(',').map(|number| number.trim().parse().ok()).collect();
            positions.map(MessageKey::Tokens)
        }
        "header" => Some(MessageKey::Header(argument.to_owned())),
        "json" => Some(MessageKey::JsonField(argument.to_owned())),
        _ => None,
    }
}

/// Splits at the commas that start a source. Any other belongs to an argument, as in `token:2,3`.
fn split_sources(text: &str) -> Vec<String> {
    let mut sources = Vec::<String>::new();

    for piece in text.split(',') {
        let starts_source = piece.contains(':') || piece.trim().eq_ignore_ascii_case("subject");

        match sources.last_mut() {
            Some(last) if !starts_source => *last = format!("{last},{piece}"),
            _ => sources.push(piece.to_owned()),
        }
    }

    sources
}

impl FromStr for MessageKey {
    type Err = ConsumerError;

    fn from_str(text: &str) -> Result<Self, ConsumerError> {
        let list = text.trim_prefix(LIST_PREFIX);
        let sources: Option<Vec<_>> = split_sources(list).iter().map(|source| parse_source(source)).collect();
        let key =
            sources.map(|mut sources| if sources.len() == 1 { sources.remove(0) } else { Self::FirstOf(sources) });

        key.filter(Self::is_valid).ok_or_else(|| {
            let remedy =
                "expected subject, or a source such as token:2 (counted from 1), header:Tenant or json:user.id";
            ConsumerError::unsuitable("invalid message key", remedy)
        })
    }
}

/// This text is part of the stored format.
impl fmt::Display for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subject => f.write_str("subject"),
            Self::Tokens(positions) => {
                let numbers = Vec::from_iter(positions.iter().map(usize::to_string));
                write!(f, "token:{}", numbers.join(","))
            }
            Self::Header(name) => write!(f, "header:{}", name.to_ascii_lowercase()),
            Self::JsonField(path) => write!(f, "json:{path}"),
            Self::FirstOf(sources) => {
                let prefix = if sources.len() > 1 { LIST_PREFIX } else { "" };
                write!(f, "{prefix}{}", Vec::from_iter(sources.iter().map(Self::to_string)).join(","))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RandomSource;

    fn key_of(source: &str, body: &str) -> Option<String> {
        let message = StreamMessage {
            subject: "orders.eu.7".to_owned(),
            headers: vec![("Tenant".to_owned(), "a b".to_owned())],
            payload: body.to_owned().into(),
            ..StreamMessage::default()
        };

        source.parse::<MessageKey>().unwrap().of(&message)
    }

    #[test]
    fn each_source_gives_its_exact_key() {
        for (source, body, key) in [
            ("subject", "", "orders.eu.7"),
            ("Token: 3, 2", "", "7.eu"),
            ("header:tenant", "", "a b"),
            ("json:a,b", r#"{"a,b":1}"#, "1"),
            ("json:after.id,json:before.id", r#"{"before":{"id":4},"after":null}"#, "4"),
            ("json:after.id, json:before.id", r#"{"before":{"id":4},"after":{"id":5}}"#, "5"),
            ("header:Other,token:2,4,token:3,2,subject", "", "7.eu"),
            ("json:a.b", "\u{feff} {\"a\": {\"\\u0062\": \"\\u00e9\"}}\r\n", "é"),
            ("json:id", r#"{"id": 123456789012345678901234567890 }"#, "123456789012345678901234567890"),
        ] {
            assert_eq!(key_of(source, body).as_deref(), Some(key));
        }
    }

    #[test]
    fn a_missing_empty_or_oversized_key_is_none() {
        let oversized = format!(r#"{{"id":"{}"}}"#, "x".repeat(KEY_MAX_BYTES + 1));
        for body in ["", "7", "{}", r#"{"id":null}"#, r#"{"id":""}"#, r#"{"id":[1]}"#, r#"{"id":1"#, &oversized] {
            assert_eq!(key_of("json:id", body), None, "{body}");
        }

        assert_eq!([key_of("token:2,4", ""), key_of("header:Other", "")], [None, None]);
    }

    #[test]
    fn a_key_that_is_not_utf_8_is_none_whatever_the_later_sources_have() {
        let message = StreamMessage {
            subject: escape_bytes(b"orders.M\xfcller").into_owned(),
            headers: vec![("User".to_owned(), escape_bytes(b"M\xfcller").into_owned())],
            payload: b"{\"id\":7,\"user\":\"M\xfcller\"}"[..].into(),
            ..StreamMessage::default()
        };
        let key_of = |source: &str| source.parse::<MessageKey>().unwrap().of(&message);

        for source in ["subject", "token:2", "header:User", "json:user"] {
            assert_eq!(key_of(&format!("{source},token:1")), None, "{source}");
        }

        assert_eq!([key_of("token:1"), key_of("json:id")], ["orders", "7"].map(|key| Some(key.to_owned())));
    }

    #[test]
    fn random_text_is_rejected_or_survives_being_stored() {
        let pieces = ["token:", "header:", "json:", "subject", "0", "2", ",", ".", " ", "É", "A", ":"];
        let random = RandomSource::seeded(1);
        let mut accepted = 0;

        for length in (0..20_000).map(|round| round % 6) {
            let text: String = (0..length).map(|_| pieces[random.number() as usize % pieces.len()]).collect();
            let Ok(key) = text.parse::<MessageKey>() else { continue };

            let stored = key.to_string();
            assert_eq!(stored.parse::<MessageKey>().unwrap().to_string(), stored);
            accepted += 1;
        }

        assert!(accepted > 100, "{accepted}");
    }
}
