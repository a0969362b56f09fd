//! Parses the amount of an `incr`, and explains why a number is rejected.

use crate::types::Decimal;

// The limits of `Decimal`, repeated here for error messages.
const DECIMAL_PLACES_MAX: usize = 18;
const DIGITS_MAX: usize = 28;

/// Parses an addend: a 64-bit integer or a decimal fraction.
pub(crate) fn parse_number(text: &str) -> Option<Decimal> {
    text.parse().ok().filter(|number: &Decimal| !number.is_integer() || number.to_i64().is_some())
}

/// The rule that a rejected number breaks, worded to follow "expected".
pub(crate) fn expected_number(rejected: &str) -> String {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let unsigned = rejected.trim_prefix('-');
    let (integer_part, fraction) = unsigned.split_once('.').unwrap_or((unsigned, "0"));

    if !is_digits(integer_part) || !is_digits(fraction) {
        "a number such as 5, -3 or 12.5 (no exponent)".to_owned()
    } else if integer_part.len() > 1 && integer_part.starts_with('0') {
        "a number without leading zeros".to_owned()
    } else if fraction.len() > DECIMAL_PLACES_MAX {
        format!("a number with at most {DECIMAL_PLACES_MAX} decimal places (this one has {})", fraction.len())
    } else if fraction.bytes().all(|digit| digit == b'0') {
        format!("a number from {} to {}", i64::MIN, i64::MAX)
    } else {
        format!("a number with at most {DIGITS_MAX} digits")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_rule_that_the_number_breaks() {
        for (rejected, rule) in [
            ("0.0033333333333333335", "at most 18 decimal places (this one has 19)"),
            ("12345678901.123456789012345678", "at most 28 digits"),
            ("9223372036854775808", "to 9223372036854775807"),
            ("-9223372036854775809.0", "from -9223372036854775808"),
            ("007", "leading zeros"),
            ("1e3", "no exponent"),
            ("five", "such as 5"),
        ] {
            assert_eq!(parse_number(rejected), None, "{rejected}");
            assert!(expected_number(rejected).contains(rule), "{rejected}: {}", expected_number(rejected));
        }
    }

    #[test]
    fn the_stated_limits_are_accepted() {
        let integer_part = "9".repeat(DIGITS_MAX - DECIMAL_PLACES_MAX);
        let fraction = "9".repeat(DECIMAL_PLACES_MAX);
        assert!(parse_number(&format!("{integer_part}.{fraction}")).is_some());
    }
}
