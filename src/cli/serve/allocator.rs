//! Configures the allocator at run time, so that the settings do not depend on how the program was built.
//!
//! jemalloc's *decay* is how long it retains freed pages before releasing them to the system. Retention is faster, but
//! counts towards the memory limit. So the decay starts at zero, and `tune_page_retention` raises it only while that is
//! safe.

use std::time::Duration;

#[cfg(feature = "jemalloc")]
use tikv_jemalloc_ctl::{Access, Name, Result, arenas};

use crate::host::container::{disable_huge_pages, resident_bytes};
use crate::types::BootClock;

/// The jemalloc options for freed pages. The process retains a *dirty* page, by default for ten seconds. The system may
/// reclaim a *muzzy* page when it needs the memory.
#[cfg(feature = "jemalloc")]
const DECAY_OPTIONS: [&str; 2] = ["dirty_decay_ms", "muzzy_decay_ms"];
/// How long freed pages are retained while there is headroom. Releasing them at once accounted for 40% of the
/// cost of a batch of reads.
const RETAIN_MS: isize = 1000;
/// Headroom needed below the memory limit: more than a node can allocate between two checks.
const HEADROOM_BYTES: u64 = 192 * 1024 * 1024;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Growth of the entries between two checks above which the cache counts as filling, and freed pages are not retained.
/// Growing hash tables should get fresh pages, which are not resident until they are written, rather than reused pages,
/// which are resident already.
const FILLING_BYTES: u64 = 256 * 1024;
/// Number of checks between purges of the freed pages. jemalloc releases pages only during allocator calls, so an idle
/// node would otherwise keep them.
const PURGE_EVERY_CHECKS: u64 = 50;

/// Makes jemalloc release freed pages to the system at once instead of after ten seconds, which the memory limit relies
/// on. Call it first in `main`. On Linux it also disables transparent huge pages for the process, whatever the
/// allocator.
pub fn configure_allocator() {
    // Fails only if jemalloc lacks the option. It then retains freed pages longer, which is not fatal.
    let _ = set_decays(0);

    // If huge pages are always on, each page in use pins 2 MiB. With many threads, that made the process exceed its
    // memory limit by a third.
    disable_huge_pages();
}

/// Lets jemalloc reuse freed pages, for a command that has no memory limit to keep.
pub(in crate::cli) fn retain_freed_pages() {
    let _ = set_decays(RETAIN_MS);
}

/// Lets jemalloc reuse freed pages while the process is well below `memory_bytes` and the entries are not growing.
/// Never returns.
pub(super) async fn tune_page_retention(memory_bytes: u64, entries_bytes: impl Fn() -> u64) {
    if memory_bytes <= HEADROOM_BYTES {
        return std::future::pending().await;
    }

    let mut is_retaining = false;
    let mut last_bytes = 0;
    for check in (0..PURGE_EVERY_CHECKS).cycle() {
        let previous_bytes = std::mem::replace(&mut last_bytes, entries_bytes());
        let is_filling = previous_bytes + FILLING_BYTES < last_bytes;
        let has_headroom = resident_bytes().is_some_and(|resident| resident + HEADROOM_BYTES < memory_bytes);

        // The first check of each cycle turns retention off, which purges the freed pages.
        let should_retain = has_headroom && !is_filling && check > 0;
        if std::mem::replace(&mut is_retaining, should_retain) != should_retain {
            let _ = set_decays(if should_retain { RETAIN_MS } else { 0 });
        }

        BootClock.tick(CHECK_INTERVAL).await;
    }
}

/// The system allocator has no such settings.
#[cfg(not(feature = "jemalloc"))]
fn set_decays(_dirty_ms: isize) -> Result<(), std::convert::Infallible> {
    Ok(())
}

/// Sets the decay of dirty pages to `dirty_ms`, and that of muzzy pages to zero.
#[cfg(feature = "jemalloc")]
#[allow(unsafe_code)] // jemalloc's options have no safe interface, because their types are not checked.
fn set_decays(dirty_ms: isize) -> Result<()> {
    let set = |name: String| {
        let decay_ms = if name.contains("dirty") { dirty_ms } else { 0 };
        // SAFETY: each decay option is an `ssize_t` that may be read and written, and holds no pointer.
        let option = unsafe { Name::<isize>::new(name.as_bytes()) }?;

        option.write(decay_ms)
    };

    // Set the default for future arenas, then each existing arena. Errors for arenas that do not exist yet are ignored.
    DECAY_OPTIONS.iter().try_for_each(|decay| set(format!("arenas.{decay}\0")))?;

    for arena in 0..arenas::narenas::read()? {
        DECAY_OPTIONS.iter().for_each(|decay| _ = set(format!("arena.{arena}.{decay}\0")));
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_process_gets_no_huge_pages() {
        configure_allocator();
        assert!(rustix::thread::transparent_huge_pages_are_disabled().unwrap());
    }
}
