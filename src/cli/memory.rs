//! Fits `--memory` to the container's memory limit: lowers the default, and warns if the setting is too high. A
//! container that exceeds its limit is killed without warning.

use crate::container::{limit_for, memory_limit, memory_within};

const MIB: u64 = 1024 * 1024;
/// Default for `--memory`. `LEAST_MIB` is the minimum.
const DEFAULT_MIB: u64 = 1024;
const LEAST_MIB: u64 = 16;

/// Returns a `--memory` value that fits the container alongside a near cache of `near_bytes`, or `None` if the default
/// fits or there is no limit.
pub(super) fn fitting(near_bytes: u64) -> Option<String> {
    fitting_within(memory_limit()?, near_bytes)
}

fn fitting_within(limit_bytes: u64, near_bytes: u64) -> Option<String> {
    let fits_mib = (memory_within(limit_bytes).saturating_sub(near_bytes) / MIB).max(LEAST_MIB);
    (fits_mib < DEFAULT_MIB).then(|| format!("{fits_mib}MiB"))
}

/// Logs the memory setting and the container's limit, if there is one. Warns if the setting does not fit.
pub(super) fn tell(memory_bytes: u64) {
    let Some(limit_bytes) = memory_limit() else { return };
    match misfit(memory_bytes, limit_bytes) {
        Some(what) => tracing::warn!("{what}"),
        None => {
            tracing::info!("--memory is {} MiB; the container's limit is {} MiB", memory_bytes / MIB, limit_bytes / MIB)
        }
    }
}

fn misfit(memory_bytes: u64, limit_bytes: u64) -> Option<String> {
    let needed_bytes = limit_for(memory_bytes);
    if needed_bytes <= limit_bytes {
        return None;
    }
    let (memory, limit, needed) = (memory_bytes / MIB, limit_bytes / MIB, needed_bytes.div_ceil(MIB));
    let fits = memory_within(limit_bytes) / MIB;
    let instead = if fits < LEAST_MIB { String::new() } else { format!("use --memory {fits}MiB, or ") };
    Some(format!(
        "--memory of {memory} MiB does not fit the container's limit of {limit} MiB and risks an out-of-memory \
         kill: {instead}give the container {needed} MiB"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_is_told_with_what_to_write_and_what_is_not_given_fits() {
        assert_eq!(misfit(1024 * MIB, 1229 * MIB), None);
        let told = "--memory of 1024 MiB does not fit the container's limit of 1024 MiB and risks an out-of-memory \
                    kill: use --memory 853MiB, or give the container 1229 MiB";
        assert_eq!(misfit(1024 * MIB, 1024 * MIB).as_deref(), Some(told));
        assert!(misfit(16 * MIB, 70 * MIB).is_some_and(|told| told.ends_with(": give the container 80 MiB")));
        let fitting = |limit_mib: u64| fitting_within(limit_mib * MIB, 0);
        assert_eq!(fitting_within(256 * MIB, 64 * MIB).as_deref(), Some("128MiB"));
        assert_eq!((fitting(1229), fitting(4096)), (None, None), "the default fits");
        assert_eq!((fitting(512).as_deref(), fitting(256).as_deref()), (Some("426MiB"), Some("192MiB")));
        assert_eq!(fitting(50).as_deref(), Some("16MiB"));
    }
}
