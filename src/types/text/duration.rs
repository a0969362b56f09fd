//! Parses durations such as `1h30m`.

use std::time::Duration;

use humantime::DurationError;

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
    fn a_sum_just_beyond_the_longest_duration_is_an_error() {
        assert_eq!(parse_duration("18446744073709551615s1000ms"), Err(DurationError::NumberOverflow));
    }
}
