//! The settings of the program's allocator: they come with the program, however it was built.

use std::time::Duration;

#[cfg(feature = "jemalloc")]
use tikv_jemalloc_ctl::{Access, AsName, Result, arenas};

use crate::container::resident_bytes;

/// What becomes of freed pages: by default they stay with the process for ten seconds, and then for as long as nobody needs them.
#[cfg(feature = "jemalloc")]
const DECAYS: [&str; 2] = ["dirty_decay_ms", "muzzy_decay_ms"];
/// How long they stay where there is room: given back at once, they were two fifths of what a batch of reads cost.
const KEPT_MS: isize = 1000;
/// There is room while so much of the bound is left: more than a node takes in between two looks.
const ROOM_BYTES: u64 = 192 * 1024 * 1024;
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Entries that grow by so much between two looks are being filled in. Their tables double meanwhile, and the half that is not used
/// yet takes no memory only on fresh pages.
const FILLING_BYTES: u64 = 256 * 1024;
/// jemalloc gives pages back in the course of its work, so a node at rest would keep them.
const PURGE_EVERY_LOOKS: u64 = 50;

/// Has jemalloc give freed pages back to the system at once, not after ten seconds: the bound on memory rests on it. To be called
/// first in `main`. On Linux it also turns transparent huge pages off for the process, whatever its allocator.
pub fn give_freed_memory_back_at_once() {
    // Refused only by a jemalloc that has no such setting: it then keeps freed pages longer, which nobody need fail for.
    let _ = set_decays(0);
    // Where the system gives them to all, each page in use holds 2 MiB: a third more than the bound, with many threads.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Has freed pages used again while the process is far below this bound and its entries do not grow; never ends.
pub(super) async fn keep_freed_memory_while_there_is_room(memory_bytes: u64, entries_bytes: impl Fn() -> u64) {
    let (mut is_kept, mut held_bytes) = (false, 0);
    for look in (0..PURGE_EVERY_LOOKS).cycle() {
        let is_filling = std::mem::replace(&mut held_bytes, entries_bytes()) + FILLING_BYTES < held_bytes;
        let has_room = resident_bytes().is_some_and(|resident| resident + ROOM_BYTES < memory_bytes);
        let keeps = has_room && !is_filling && look > 0;
        if std::mem::replace(&mut is_kept, keeps) != keeps {
            let _ = set_decays(if keeps { KEPT_MS } else { 0 });
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The system allocator has no such settings.
#[cfg(not(feature = "jemalloc"))]
fn set_decays(_dirty_ms: isize) -> Result<(), std::convert::Infallible> {
    Ok(())
}

#[cfg(feature = "jemalloc")]
fn set_decays(dirty_ms: isize) -> Result<()> {
    let set = |name: String| name.name().write(if name.contains("dirty") { dirty_ms } else { 0 });
    // Of the arenas to come, then of those that are there; not all of them are yet.
    DECAYS.iter().try_for_each(|decay| set(format!("arenas.{decay}\0")))?;
    for arena in 0..arenas::narenas::read()? {
        DECAYS.iter().for_each(|decay| _ = set(format!("arena.{arena}.{decay}\0")));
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
        give_freed_memory_back_at_once();
        assert!(rustix::thread::transparent_huge_pages_are_disabled().unwrap());
    }

    #[test]
    fn the_settings_are_known_and_taken() {
        set_decays(0).unwrap();
        for decay in DECAYS {
            let read: isize = format!("arenas.{decay}\0").name().read().unwrap();
            assert_eq!(read, 0, "{decay}");
        }
    }
}
