//! Fits `--memory` to the container's memory limit: lowers the default, and warns if the setting is too high. A
//! container that exceeds its limit is killed without warning. Also sizes the admission budget.

use crate::host::container::{memory_limit, raise_descriptor_limit};
use crate::types::AdmissionBudget;

const MIB: u64 = 1024 * 1024;
/// Default for `--memory`. `MIN_MIB` is the minimum.
const DEFAULT_MIB: u64 = 1024;
const MIN_MIB: u64 = 16;
/// Minimum overhead allowed beyond a node's memory budget. The allowance is the larger of this and a fifth of the
/// budget.
const MIN_OVERHEAD_BYTES: u64 = 64 * MIB;
/// The part of the minimum overhead that clients may use. The rest is for the program, replication and fragmentation.
const MIN_ADMISSION_BYTES: u64 = 24 * MIB;

/// The processes that the container's memory limit covers.
#[derive(Debug, Clone, Copy)]
pub(in crate::cli) enum ContainerUse {
    Node,
    NodeAndWorker,
}

impl ContainerUse {
    /// The part of the limit that the node takes by default.
    fn node_bytes(self, limit_bytes: u64) -> u64 {
        match self {
            Self::Node => limit_bytes,
            Self::NodeAndWorker => limit_bytes / 2,
        }
    }
}

/// Sets the limits on the memory and descriptors that clients can use. Call it before the node listens.
pub(super) fn configure_admission(memory_bytes: u64) {
    raise_descriptor_limit();
    AdmissionBudget::process().set_limit_bytes(usize::try_from(admission_bytes(memory_bytes)).unwrap_or(usize::MAX));
}

/// Clients may also use 9/16 of the overhead beyond the minimum.
fn admission_bytes(memory_bytes: u64) -> u64 {
    MIN_ADMISSION_BYTES + (memory_bytes / 5).saturating_sub(MIN_OVERHEAD_BYTES) / 16 * 9
}

/// Returns a `--memory` value that fits the container alongside a near cache of `near_cache_bytes`, or `None` if the
/// default fits or there is no limit.
pub(super) fn container_default(near_cache_bytes: u64, container: ContainerUse) -> Option<String> {
    default_for_limit(container.node_bytes(memory_limit()?), near_cache_bytes)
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

    let memory_mib = memory_bytes / MIB;
    let limit_mib = limit_bytes / MIB;
    let needed_mib = needed_bytes.div_ceil(MIB);
    let fits_mib = memory_budget_within(limit_bytes) / MIB;
    let alternative = if fits_mib < MIN_MIB { String::new() } else { format!("use --memory {fits_mib}MiB, or ") };

    Some(format!(
        "--memory of {memory_mib} MiB does not fit the container's limit of {limit_mib} MiB and risks an out-of-memory \
         kill: {alternative}give the container {needed_mib} MiB"
    ))
}

/// The container limit needed by a node with this memory budget.
fn container_limit_for(memory_bytes: u64) -> u64 {
    memory_bytes.saturating_add((memory_bytes / 5).max(MIN_OVERHEAD_BYTES))
}

/// The largest memory budget that fits this limit, rounded down to whole MiB. The inverse of [`container_limit_for`].
fn memory_budget_within(limit_bytes: u64) -> u64 {
    (limit_bytes / 6 * 5).min(limit_bytes.saturating_sub(MIN_OVERHEAD_BYTES)) / MIB * MIB
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_leaves_half_of_the_container_to_a_worker_that_it_starts() {
        let default = |container: ContainerUse| default_for_limit(container.node_bytes(512 * MIB), 0);

        assert_eq!(default(ContainerUse::Node).as_deref(), Some("426MiB"));
        assert_eq!(default(ContainerUse::NodeAndWorker).as_deref(), Some("192MiB"));
    }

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

    #[test]
    fn the_admission_budget_grows_with_the_overhead() {
        assert_eq!([16, 320, 1024, 8192].map(|mib| admission_bytes(mib * MIB) / MIB), [24, 24, 103, 909]);
    }

    #[test]
    fn memory_budget_within_is_the_inverse_of_container_limit_for() {
        assert_eq!((container_limit_for(100 * MIB), container_limit_for(1000 * MIB)), (164 * MIB, 1200 * MIB));

        for limit in [0, 64 * MIB, 100 * MIB, 384 * MIB, 512 * MIB, 1200 * MIB, 7 << 30] {
            let memory = memory_budget_within(limit);
            assert!(memory == 0 || container_limit_for(memory) <= limit, "{limit}: {memory}");
            assert!(
                limit < 65 * MIB || container_limit_for(memory + 2 * MIB) > limit,
                "{limit}: {memory} is too little"
            );
        }
    }
}
