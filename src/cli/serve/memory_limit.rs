//! Fits `--memory` to the container's memory limit: lowers the default, and warns if the setting is too high. A
//! container that exceeds its limit is killed without warning.

use crate::host::container::{container_limit_for, memory_budget_within, memory_limit};

const MIB: u64 = 1024 * 1024;
/// Default for `--memory`. `MIN_MIB` is the minimum.
const DEFAULT_MIB: u64 = 1024;
const MIN_MIB: u64 = 16;

/// Returns a `--memory` value that fits the container alongside a near cache of `near_cache_bytes`, or `None` if the
/// default fits or there is no limit.
pub(super) fn container_default(near_cache_bytes: u64) -> Option<String> {
    default_for_limit(memory_limit()?, near_cache_bytes)
}

fn default_for_limit(limit_bytes: u64, near_cache_bytes: u64) -> Option<String> {
    let fits_mib = (memory_budget_within(limit_bytes).saturating_sub(near_cache_bytes) / MIB).max(MIN_MIB);
    (fits_mib < DEFAULT_MIB).then(|| format!("{fits_mib}MiB"))
}

/// Logs `memory_bytes`, which is `--memory` plus the near cache, and the container's limit, if there is one. Warns if
/// it does not fit.
pub(super) fn log_limit(memory_bytes: u64) {
    let Some(limit_bytes) = memory_limit() else { return };
    match limit_warning(memory_bytes, limit_bytes) {
        Some(warning) => tracing::warn!("{warning}"),
        None => {
            tracing::info!("--memory is {} MiB; the container's limit is {} MiB", memory_bytes / MIB, limit_bytes / MIB)
        }
    }
}

fn limit_warning(memory_bytes: u64, limit_bytes: u64) -> Option<String> {
    let needed_bytes = container_limit_for(memory_bytes);
    if needed_bytes <= limit_bytes {
        return None;
    }
    let (memory_mib, limit_mib, needed_mib) = (memory_bytes / MIB, limit_bytes / MIB, needed_bytes.div_ceil(MIB));
    let fits_mib = memory_budget_within(limit_bytes) / MIB;
    let alternative = if fits_mib < MIN_MIB { String::new() } else { format!("use --memory {fits_mib}MiB, or ") };
    Some(format!(
        "--memory of {memory_mib} MiB does not fit the container's limit of {limit_mib} MiB and risks an out-of-memory \
         kill: {alternative}give the container {needed_mib} MiB"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_suggests_values_and_the_default_fits_the_limit() {
        assert_eq!(limit_warning(1024 * MIB, 1229 * MIB), None);
        let warning = "--memory of 1024 MiB does not fit the container's limit of 1024 MiB and risks an out-of-memory \
                    kill: use --memory 853MiB, or give the container 1229 MiB";
        assert_eq!(limit_warning(1024 * MIB, 1024 * MIB).as_deref(), Some(warning));
        assert!(
            limit_warning(16 * MIB, 70 * MIB).is_some_and(|warning| warning.ends_with(": give the container 80 MiB"))
        );
        let default_for = |limit_mib: u64| default_for_limit(limit_mib * MIB, 0);
        assert_eq!(default_for_limit(256 * MIB, 64 * MIB).as_deref(), Some("128MiB"));
        assert_eq!((default_for(1229), default_for(4096)), (None, None), "the default fits");
        assert_eq!((default_for(512).as_deref(), default_for(256).as_deref()), (Some("426MiB"), Some("192MiB")));
        assert_eq!(default_for(50).as_deref(), Some("16MiB"));
    }
}
