//! Decimal numbers with exact addition: 0.1 + 0.2 is 0.3.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Maximum number of decimal places.
const FRACTION_MAX: usize = 18;
/// Maximum number of digits. It leaves ample room in an `i128` for a sum of two numbers with the same scale.
const DIGITS_MAX: usize = 28;

/// A number with at most 28 digits, of which at most 18 are decimal places.
///
/// Values are normalised, so equal numbers format identically: `1.50` becomes `1.5`.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// use nats_ring::types::Decimal;
///
/// let price: Decimal = "0.10".parse()?;
/// let total = price.checked_add("0.2".parse()?).ok_or("too many digits")?;
/// assert_eq!(total.to_string(), "0.3");
/// assert_eq!(Decimal::from(7).to_i64(), Some(7));
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UncheckedDecimal")]
pub struct Decimal {
    /// The value multiplied by 10 to the power of `fraction`.
    digits: i128,
    /// The number of decimal places, without trailing zeros.
    fraction: u8,
}

/// The serialised fields of a [`Decimal`], whose arithmetic would overflow outside its limits.
#[derive(Deserialize)]
#[serde(rename = "Decimal")]
struct UncheckedDecimal {
    digits: i128,
    fraction: u8,
}

impl TryFrom<UncheckedDecimal> for Decimal {
    type Error = InvalidDecimal;

    fn try_from(UncheckedDecimal { digits, fraction }: UncheckedDecimal) -> Result<Self, InvalidDecimal> {
        let number = Self::normalised(digits, fraction);
        number.filter(|number| usize::from(number.fraction) <= FRACTION_MAX).ok_or(InvalidDecimal)
    }
}

/// Text that is not a valid [`Decimal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a number with at most {DIGITS_MAX} digits, at most {FRACTION_MAX} decimal places and no exponent")]
pub struct InvalidDecimal;

impl Decimal {
    /// Returns the sum, or `None` if it has too many digits.
    pub fn checked_add(self, other: Self) -> Option<Self> {
        let fraction = self.fraction.max(other.fraction);
        let digits = self.digits_at(fraction)?.checked_add(other.digits_at(fraction)?)?;
        Self::normalised(digits, fraction)
    }

    /// Returns the value if it is an integer that fits in an `i64`.
    pub fn to_i64(self) -> Option<i64> {
        if self.fraction == 0 { i64::try_from(self.digits).ok() } else { None }
    }

    /// Whether the fractional part is zero.
    pub fn is_integer(self) -> bool {
        self.fraction == 0
    }

    /// The digits scaled to `fraction` decimal places, which must be at least `self.fraction`. `None` on overflow.
    fn digits_at(self, fraction: u8) -> Option<i128> {
        self.digits.checked_mul(10_i128.pow(u32::from(fraction - self.fraction)))
    }

    /// Strips trailing zeros. `None` if too many digits remain.
    fn normalised(mut digits: i128, mut fraction: u8) -> Option<Self> {
        while fraction > 0 && digits % 10 == 0 {
            digits /= 10;
            fraction -= 1;
        }

        (digits.unsigned_abs() < 10_u128.pow(DIGITS_MAX as u32)).then_some(Self { digits, fraction })
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        // Compare the integer and fractional parts separately, because scaling a whole value could overflow.
        let split = |number: &Self| {
            let scale = 10_i128.pow(u32::from(number.fraction));
            let fractional =
                number.digits.rem_euclid(scale) * 10_i128.pow(FRACTION_MAX as u32 - u32::from(number.fraction));
            (number.digits.div_euclid(scale), fractional)
        };

        split(self).cmp(&split(other))
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl From<i64> for Decimal {
    fn from(number: i64) -> Self {
        Self { digits: i128::from(number), fraction: 0 }
    }
}

impl FromStr for Decimal {
    type Err = InvalidDecimal;

    /// Parses a JSON number that has no exponent.
    fn from_str(text: &str) -> Result<Self, InvalidDecimal> {
        let unsigned = text.trim_prefix('-');
        let (integer, fraction) = unsigned.split_once('.').unwrap_or((unsigned, "0"));
        let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let fits = integer.len() <= DIGITS_MAX && fraction.len() <= FRACTION_MAX;

        if !is_number(integer) || !is_number(fraction) || !fits || (integer.len() > 1 && integer.starts_with('0')) {
            return Err(InvalidDecimal);
        }

        let digits: i128 = format!("{integer}{fraction}").parse().map_err(|_| InvalidDecimal)?;
        let digits = if unsigned.len() < text.len() { -digits } else { digits };
        Self::normalised(digits, fraction.len() as u8).ok_or(InvalidDecimal)
    }
}

impl fmt::Display for Decimal {
    /// Formats the value as a JSON number.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scale = 10_u128.pow(u32::from(self.fraction));
        let digits = self.digits.unsigned_abs();
        let width = usize::from(self.fraction);
        let sign = if self.digits < 0 { "-" } else { "" };

        write!(f, "{sign}{}", digits / scale)?;

        if width > 0 { write!(f, ".{:0width$}", digits % scale) } else { Ok(()) }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decimal(text: &str) -> Decimal {
        text.parse().unwrap_or_else(|_| panic!("{text}"))
    }

    #[test]
    fn deserialising_enforces_the_limits_and_normalises() {
        let read = |digits: i128, fraction: u8| {
            postcard::from_bytes::<Decimal>(&postcard::to_vec(&(digits, fraction)).unwrap()).ok()
        };

        assert_eq!([read(150, 2), read(1, 200), read(i128::MAX, 0)], [Some(decimal("1.5")), None, None]);
    }

    #[test]
    fn numbers_are_ordered_by_value() {
        let ordered =
            ["-9223372036854775808", "-1.5", "-1.25", "-1", "-0.000000000000000001", "0", "0.1", "0.25", "2", "10"];
        let numbers = ordered.map(decimal);
        assert!(numbers.is_sorted() && numbers.windows(2).all(|pair| pair[0] < pair[1]));
    }

    #[test]
    fn sums_are_exact_and_have_no_trailing_zeros() {
        for (a, b, sum) in [
            ("0.1", "0.2", "0.3"),
            ("1.50", "0.5", "2"),
            ("-0.05", "0.04", "-0.01"),
            ("-0", "0.0", "0"),
            ("9223372036854775807", "0.000000001", "9223372036854775807.000000001"),
        ] {
            assert_eq!(decimal(a).checked_add(decimal(b)).map(|sum| sum.to_string()).as_deref(), Some(sum));
        }

        let max = decimal("9999999999999999999999999999");
        assert_eq!(max.checked_add(decimal("1")), None);
        assert_eq!((decimal("-7").to_i64(), decimal("7.5").to_i64(), max.to_i64()), (Some(-7), None, None));
    }

    #[test]
    fn only_json_numbers_without_an_exponent_parse() {
        let long = "1".repeat(29);
        for bad in ["", "-", ".5", "5.", "1e3", "+1", " 1", "01", "1.2.3", "0x1", "1_0", "٣", &long] {
            assert_eq!(bad.parse::<Decimal>(), Err(InvalidDecimal), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn any_number_is_read_as_it_was_written(digits in -(10_i128.pow(28) - 1)..10_i128.pow(28), fraction in 0_u8..=18) {
            let number = Decimal::normalised(digits, fraction).unwrap();
            prop_assert_eq!(number.to_string().parse(), Ok(number));
        }
    }
}
