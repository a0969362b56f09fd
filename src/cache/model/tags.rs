//! Entry tags: up to 16 labels, stored after the entry's content type.
//!
//! A *stored content type* is the media type followed by the tags, each preceded by a [`SEPARATOR`], so records,
//! messages and files need no field for tags.

use super::limits::{bad_request, too_large};
use crate::service::ServiceError;

/// The ASCII unit separator. It is a control character, so no content type or tag contains it.
const SEPARATOR: u8 = 0x1f;
/// Maximum number of tags per entry.
pub(crate) const MAX_TAGS: usize = 16;
/// Longest tag, in bytes.
pub(crate) const MAX_TAG_BYTES: usize = 128;

/// Marks entries whose TTL is renewed by reads. As a tag, it needs no field in records, messages or files.
pub(in crate::cache) const SLIDING: &[u8] = b"ring:sliding";
/// Marks entries that were written to the cache but not to their backing store, and so must not be reloaded.
pub(in crate::cache) const CACHE_ONLY: &[u8] = b"ring:cache-only";

/// The media type of a stored content type, without its tags.
pub(crate) fn media_type_of(stored: &[u8]) -> &[u8] {
    stored.split(|byte| *byte == SEPARATOR).next().unwrap_or_default()
}

/// The tags of a stored content type.
pub(crate) fn tags_of(stored: &[u8]) -> impl Iterator<Item = &[u8]> {
    stored.split(|byte| *byte == SEPARATOR).skip(1)
}

/// Splits a header's comma-separated tags, trimming whitespace.
pub(crate) fn split_tags(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|tag| !tag.is_empty())
}

/// Adds a tag to a stored content type, unless it is present.
pub(in crate::cache) fn with_tag(stored: &[u8], tag: &[u8]) -> Result<Vec<u8>, ServiceError> {
    let tagged = if tags_of(stored).any(|existing| existing == tag) {
        stored.to_vec()
    } else {
        [stored, &[SEPARATOR], tag].concat()
    };

    let message = || {
        format!(
            "field \"tags\": specify at most {} tags, or set a TTL; the ring adds the tag '{}' itself",
            MAX_TAGS - 1,
            tag.escape_ascii()
        )
    };

    check_count(&tagged).map(|()| tagged).map_err(|_| too_large(message()))
}

/// Adds the tags of `other` that `stored` lacks. Both are stored content types.
///
/// # Errors
/// `too_large` if the result has too many tags.
pub(in crate::cache) fn with_tags_of(stored: &[u8], other: &[u8]) -> Result<Vec<u8>, ServiceError> {
    let mut merged = stored.to_vec();
    for tag in tags_of(other) {
        if !tags_of(&merged).any(|existing| existing == tag) {
            merged.push(SEPARATOR);
            merged.extend_from_slice(tag);
        }
    }

    check_count(&merged).map(|()| merged)
}

/// Removes a tag from a stored content type; `None` if it is absent.
pub(in crate::cache) fn without_tag(stored: &[u8], tag: &[u8]) -> Option<Vec<u8>> {
    tags_of(stored).any(|existing| existing == tag).then(|| {
        let parts: Vec<&[u8]> =
            [media_type_of(stored)].into_iter().chain(tags_of(stored).filter(|existing| *existing != tag)).collect();
        parts.join(&SEPARATOR)
    })
}

pub(in crate::cache) fn is_tagged(stored: &[u8]) -> bool {
    stored.contains(&SEPARATOR)
}

/// Encodes tags as the suffix of a stored content type, which is empty if there are none.
///
/// Headers trim their tags, so a tag with spaces around it is also stored trimmed. It is kept as given too, because its
/// writer may select it that way.
///
/// # Errors
/// `bad_request` or `too_large`, naming tag and limit.
pub(crate) fn suffix<'t>(tags: impl IntoIterator<Item = &'t str>) -> Result<Vec<u8>, ServiceError> {
    let mut suffix = Vec::new();
    let mut trimmed = Vec::new();
    for tag in tags {
        check(tag.as_bytes())?;
        suffix.push(SEPARATOR);
        suffix.extend_from_slice(tag.as_bytes());

        if tag.trim() != tag && !tag.trim().is_empty() {
            trimmed.push(SEPARATOR);
            trimmed.extend_from_slice(tag.trim().as_bytes());
        }
    }

    check_count(&suffix)?;

    if trimmed.is_empty() { Ok(suffix) } else { with_tags_of(&suffix, &trimmed) }
}

/// Validates the tags of a stored content type.
pub(super) fn check_stored(stored: &[u8]) -> Result<(), ServiceError> {
    check_count(stored)?;
    tags_of(stored).try_for_each(check)
}

fn check_count(stored: &[u8]) -> Result<(), ServiceError> {
    let count = tags_of(stored).count();
    if count > MAX_TAGS {
        return Err(too_large(format!("field \"tags\": {count} tags are over the limit of {MAX_TAGS}")));
    }

    Ok(())
}

/// Checks a tag: 1 to [`MAX_TAG_BYTES`] bytes of text.
pub(in crate::cache) fn check(tag: &[u8]) -> Result<(), ServiceError> {
    let text = std::str::from_utf8(tag).ok().filter(|text| !text.is_empty() && !text.contains(char::is_control));
    let Some(text) = text else {
        let lossy = String::from_utf8_lossy(tag);
        return Err(bad_request(format!(
            "field \"tags\": invalid tag '{}'; a tag must be non-empty UTF-8 without control characters",
            lossy.escape_debug()
        )));
    };

    if text.len() > MAX_TAG_BYTES {
        let size = text.len();
        return Err(too_large(format!(
            "field \"tags\": a tag of {size} bytes is over the limit of {MAX_TAG_BYTES} bytes"
        )));
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn tags_follow_the_content_type_and_are_read_separately() {
        let stored = [&b"text/html"[..], &suffix(["user:1", "é"]).unwrap()].concat();
        assert_eq!(media_type_of(&stored), b"text/html");
        assert_eq!(tags_of(&stored).collect::<Vec<_>>(), [&b"user:1"[..], "é".as_bytes()]);
        assert!(is_tagged(&stored) && !is_tagged(b"text/html") && check_stored(&stored).is_ok());
        assert_eq!((suffix([]).unwrap(), tags_of(b"").count(), media_type_of(b"")), (vec![], 0, &b""[..]));
    }

    #[test]
    fn invalid_or_too_many_tags_are_rejected() {
        for bad in ["", "a\n", "a\u{1f}b"] {
            assert!(suffix([bad]).unwrap_err().message.contains("invalid tag"), "{bad:?}");
        }

        assert!(suffix([&"t".repeat(129)[..]]).unwrap_err().message.contains("129 bytes"));
        assert!(suffix(["t"; 17]).unwrap_err().message.contains("17 tags"));
    }
}
