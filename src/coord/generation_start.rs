//! The fields of `meta` that keep a generation apart from the rings and generations before it.
//!
//! The node that starts a generation writes them. They are not part of `Meta`, which is a released struct, and releases
//! before 0.4 ignore them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, Generation};

/// 2025-01-01 UTC as Unix time.
const ORIGIN_MS: i128 = 1_735_689_600_000;
/// First epochs advance once in this time, which is faster than a partition changes owners over the life of a ring.
const TICK_MS: i128 = 250;
/// First epochs repeat after this many ticks, or 31 years. That leaves 2^28 epochs before the next generation's range.
const TICKS_MAX: i128 = (1 << 32) - (1 << 28);

/// How a generation began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GenerationStart {
    /// The epoch of each partition's first owner, if it is not the lowest of the generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_epoch: Option<Epoch>,
    /// The longest lease that was known to be in use before the metadata loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous_lease_ms: Option<u64>,
}

impl GenerationStart {
    /// The start of a generation whose predecessor's longest lease was `lease`.
    pub(crate) fn after_lease(lease: Duration) -> Self {
        Self { first_epoch: None, previous_lease_ms: Some(u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)) }
    }

    /// Derives the first epoch from the date. Nothing else outlasts a deleted ring, whose clients may still hold its
    /// versions and fencing tokens.
    pub(crate) fn set_date(&mut self, generation: Generation, unix_time: Duration) {
        let ticks = ((unix_time.as_millis().cast_signed() - ORIGIN_MS) / TICK_MS).rem_euclid(TICKS_MAX);
        self.first_epoch = Some(Epoch::new(Epoch::first_of(generation).get() + ticks as u64));
    }

    /// Reads the fields from an encoded `meta`.
    pub(crate) fn decode(meta: &[u8]) -> Self {
        serde_json::from_slice(meta).unwrap_or_default()
    }

    pub(crate) fn first_epoch(self, generation: Generation) -> Epoch {
        self.first_epoch.unwrap_or_default().max(Epoch::first_of(generation))
    }

    /// Zero if unknown.
    pub(crate) fn previous_lease(self) -> Duration {
        Duration::from_millis(self.previous_lease_ms.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_epoch_grows_with_the_date_and_stays_within_its_generation() {
        let generation = Generation::new(2);
        let first_epoch = |unix_seconds| {
            let mut start = GenerationStart::default();
            start.set_date(generation, Duration::from_secs(unix_seconds));
            start.first_epoch(generation).get()
        };

        let range = Epoch::first_of(generation).get()..Epoch::first_of(generation.next()).get();
        for unix_seconds in [0, 1_800_000_000, 5_000_000_000] {
            assert_eq!(first_epoch(unix_seconds + 1), first_epoch(unix_seconds) + 4);
            assert!(range.contains(&first_epoch(unix_seconds)));
        }
    }
}
