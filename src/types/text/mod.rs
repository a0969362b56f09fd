//! Reads text that users or callers have written, and explains its mistakes. Also formats parts of messages.

mod json_error;
#[cfg(feature = "http")]
mod nearest_name;
mod operation;

use std::time::Duration;

use bytesize::ByteSize;
use humantime::DurationError;

pub(crate) use json_error::describe_json_error;
#[cfg(feature = "http")]
pub(crate) use nearest_name::nearest_name;
#[cfg(feature = "cli")]
pub(crate) use operation::OPERATION_PARAMETER_SEPARATOR;
pub(crate) use operation::{GET_AND_TOUCH, may_write, split_operation};

/// A size with a binary unit, such as `1.5 MiB`.
pub(crate) fn describe_bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Limits `text` to `chars_max` characters. The last of them marks a cut.
pub(crate) fn truncate(text: &str, chars_max: usize) -> String {
    if text.chars().nth(chars_max).is_none() {
        return text.to_owned();
    }

    text.chars().take(chars_max.saturating_sub(1)).chain(['…']).collect()
}

/// Like `humantime::parse_duration`, which panics if the nanoseconds carry over into more than `u64::MAX` seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    // Such a sum takes many digits, and either a very large number or hundreds of terms.
    let lengths = text.split(char::is_alphabetic).map(|number| number.bytes().filter(u8::is_ascii_digit).count());
    let digits: usize = lengths.clone().sum();
    let digits_max = if lengths.max() < Some(10) { 200 } else { 18 };
    if digits > digits_max {
        return Err(DurationError::NumberOverflow);
    }

    humantime::parse_duration(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_that_is_cut_ends_in_an_ellipsis() {
        assert_eq!(truncate("ééé", 3), "ééé");
        assert_eq!(truncate("éééx", 3), "éé…");
    }

    #[test]
    fn a_sum_just_beyond_the_longest_duration_is_an_error() {
        assert_eq!(parse_duration("18446744073709551615s1000ms"), Err(DurationError::NumberOverflow));
    }
}
