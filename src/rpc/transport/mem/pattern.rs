//! Validation and wildcard matching of NATS subjects.

use crate::types::covers;

/// Whether messages can be published to `subject`: no empty token, whitespace or wildcard. A single pass, because it
/// runs for every message.
pub(super) fn is_publishable(subject: &str) -> bool {
    let bytes = subject.as_bytes();

    // The previous byte, and whether it is the only byte of its token so far.
    let mut previous = b'.';
    let mut is_single_byte = false;
    for byte in bytes {
        match byte {
            b'\t'..=b'\r' | b' ' => return false,
            b'.' if previous == b'.' || is_single_byte && matches!(previous, b'*' | b'>') => return false,
            _ => {}
        }

        is_single_byte = previous == b'.';
        previous = *byte;
    }

    previous != b'.'
        && !(is_single_byte && matches!(previous, b'*' | b'>'))
        && (subject.is_ascii() || !subject.contains(char::is_whitespace))
}

/// Whether `subject` can be subscribed to. `>` is allowed only as the last token.
pub(super) fn is_pattern(subject: &str) -> bool {
    let mut tokens = tokens(subject).peekable();
    while let Some(token) = tokens.next() {
        if !is_token(token) || (token == b">" && tokens.peek().is_some()) {
            return false;
        }
    }

    !subject.contains(char::is_whitespace)
}

fn tokens(subject: &str) -> impl Iterator<Item = &[u8]> {
    subject.as_bytes().split(|byte| *byte == b'.')
}

/// A token is non-empty and has no ASCII whitespace.
fn is_token(token: &[u8]) -> bool {
    !token.is_empty() && !token.iter().any(|byte| matches!(byte, b'\t'..=b'\r' | b' '))
}

/// Whether a subscription to `pattern` receives messages sent to `subject`.
pub(super) fn matches(pattern: &str, subject: &str) -> bool {
    // Fast path: there is a pattern for each partition, and most have no wildcards.
    if pattern == subject {
        return true;
    }

    if !pattern.ends_with('>') && !pattern.contains('*') {
        return false;
    }

    covers(pattern, subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_one_token_or_all_that_follow() {
        for (pattern, subject) in [("a.b", "a.b"), ("a.*", "a.b"), ("*.*", "a.b"), ("a.>", "a.b.c"), (">", "a")] {
            assert!(matches(pattern, subject), "{pattern} {subject}");
        }

        for (pattern, subject) in [("a.b", "a"), ("a", "a.b"), ("a.*", "a.b.c"), ("a.*", "a"), ("a.>", "a")] {
            assert!(!matches(pattern, subject), "{pattern} {subject}");
        }
    }

    #[test]
    fn malformed_subjects_are_rejected() {
        for bad in ["", "a..b", ".a", "a b", "a\u{b}b", "ä\u{2003}b", "a.>.b"] {
            assert!(!is_pattern(bad), "{bad}");
        }

        assert!(is_pattern("a.*.>"));

        for good in ["a", "a.b", "a.**", "a*.b", ">a.b"] {
            assert!(is_publishable(good), "{good}");
        }

        for bad in ["", "a..b", ".a", "a.", "a b", "a\u{b}b", "ä\u{2003}b", "a.*", "*.a", ">", "a.>.b"] {
            assert!(!is_publishable(bad), "{bad}");
        }
    }
}
