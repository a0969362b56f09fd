//! The benchmark's workload: its keys, their popularity and the share of writes.

use bytes::Bytes;
use rand::{Rng, RngExt};
use rand_distr::{Distribution, Zipf};

/// Generates the requests of one run.
#[derive(Clone)]
pub(super) struct Workload {
    /// A random prefix, unique to this run.
    prefix: String,
    pub(super) keys: u64,
    pub(super) value: Bytes,
    write_percent: u32,
    /// `None` for a uniform distribution.
    zipf: Option<Zipf<f64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BenchOperation {
    Read,
    Write,
}

impl Workload {
    /// Values are JSON strings of `value_bytes`. An exponent of zero selects keys uniformly.
    pub(super) fn new(keys: u64, value_bytes: usize, write_percent: u32, exponent: f64) -> Self {
        let value = format!("\"{}\"", "x".repeat(value_bytes.saturating_sub(2))).into();
        let zipf = if exponent > 0.0 { Zipf::new(keys as f64, exponent).ok() } else { None };
        let prefix = format!("bench:{:08x}:", rand::random::<u32>());

        Self { prefix, keys, value, write_percent, zipf }
    }

    /// The key with this index, from 0.
    pub(super) fn key(&self, index: u64) -> String {
        // `format!` would cost a fifth as much as the request itself.
        let mut buffer = core::fmt::NumBuffer::new();
        let digits = index.format_into(&mut buffer);
        String::with_capacity(self.prefix.len() + digits.len()) + &self.prefix + digits
    }

    /// Generates a random request: its operation and key.
    pub(super) fn next_request(&self, rng: &mut impl Rng) -> (BenchOperation, String) {
        let index = match &self.zipf {
            // Zipf ranks start at 1.
            Some(zipf) => zipf.sample(rng) as u64 - 1,
            None => rng.random_range(0..self.keys),
        };

        let key = self.key(index.min(self.keys - 1));
        let is_write = rng.random_range(0..100) < self.write_percent;
        (if is_write { BenchOperation::Write } else { BenchOperation::Read }, key)
    }
}

/// Parses a Zipf exponent.
pub(super) fn exponent(text: &str) -> Result<f64, String> {
    let number = text.parse::<f64>().ok().filter(|number| (0.0..=10.0).contains(number));
    number.ok_or_else(|| "expected a number from 0 to 10, such as 1.1".to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn sample(workload: &Workload, count: usize) -> (BTreeMap<String, usize>, usize) {
        let mut rng = StdRng::seed_from_u64(1);
        let mut keys = BTreeMap::new();
        let mut writes = 0;

        for _ in 0..count {
            *keys.entry(workload.next_request(&mut rng).1).or_default() += 1;
        }

        for _ in 0..count {
            writes += usize::from(workload.next_request(&mut rng).0 == BenchOperation::Write);
        }

        (keys, writes)
    }

    #[test]
    fn keys_are_uniform_or_skewed_and_writes_have_their_share() {
        let uniform = Workload::new(100, 10, 20, 0.0);
        let (keys, writes) = sample(&uniform, 10_000);
        assert!(keys.len() == 100 && keys.values().all(|count| (50..200).contains(count)), "{keys:?}");
        assert!((1_800..2_200).contains(&writes), "{writes}");
        assert_eq!(&uniform.value[..], b"\"xxxxxxxx\"");

        let skewed = Workload::new(100, 10, 0, 1.0);
        let (keys, writes) = sample(&skewed, 10_000);
        let first = keys[&skewed.key(0)];
        // With exponent 1, the first of 100 keys gets 1 / (1 + 1/2 + ... + 1/100) = 1 / 5.19 of the requests.
        assert!((1_700..2_150).contains(&first) && first > 20 * keys[&skewed.key(90)], "{first}");
        assert_eq!(writes, 0);
    }

    #[test]
    fn an_exponent_is_a_number_from_0_to_10() {
        assert_eq!((exponent("1.1"), exponent("0")), (Ok(1.1), Ok(0.0)));
        assert!(exponent("-1").is_err() && exponent("NaN").is_err() && exponent("much").is_err());
    }
}
