//! The limits of the container that the process runs in, on memory and processors, and what fits them.
//!
//! In: the process's control groups, as Linux tells them (version 2, and 1). Out: the lowest limit of the own group and those around
//! it; `None` where there is none, or the system is another one.

use std::path::{Component, Path, PathBuf};

/// Where control groups are mounted.
const GROUPS: &str = "/sys/fs/cgroup";
/// Version 1 tells "none" as the highest number of whole pages.
const NO_LIMIT: u64 = 1 << 60;
const MIB: u64 = 1024 * 1024;
/// What a node may take beside the memory it was given: a fifth of that, or this where it is more.
const BESIDE_BYTES: u64 = 64 * MIB;

/// Whether this process seems to run in a container.
pub(crate) fn is_container() -> bool {
    let marks = ["/.dockerenv", "/run/.containerenv"].iter().any(|file| Path::new(file).exists());
    marks || ["KUBERNETES_SERVICE_HOST", "container"].iter().any(|name| std::env::var_os(name).is_some())
}

/// The memory that the container may take.
pub(crate) fn memory_limit() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_limit(Path::new(GROUPS), &groups)
}

/// The memory of the whole machine.
pub(crate) fn machine_memory_bytes() -> Option<u64> {
    field_bytes(&std::fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")
}

/// What this process has of it.
pub(crate) fn resident_bytes() -> Option<u64> {
    field_bytes(&std::fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// Of a line such as `VmRSS:  100 kB`.
fn field_bytes(text: &str, field: &str) -> Option<u64> {
    let kibibytes: u64 =
        text.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes * 1024)
}

/// How many cores the process can keep busy. The standard library knows of quotas, and makes 1 of half a core.
pub(crate) fn cores() -> f64 {
    let whole = std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64);
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    lowest_quota(Path::new(GROUPS), &groups).map_or(whole, |quota| quota.min(whole))
}

/// The limit that a node needs which is given so much memory.
pub(crate) fn limit_for(memory_bytes: u64) -> u64 {
    memory_bytes.saturating_add((memory_bytes / 5).max(BESIDE_BYTES))
}

/// The most that can be given to a node under this limit, in whole MiB.
pub(crate) fn memory_within(limit_bytes: u64) -> u64 {
    (limit_bytes / 6 * 5).min(limit_bytes.saturating_sub(BESIDE_BYTES)) / MIB * MIB
}

fn lowest_limit(mounted: &Path, groups: &str) -> Option<u64> {
    let limit =
        |folder: &PathBuf| number(folder, "memory.max", 0).or_else(|| number(folder, "memory.limit_in_bytes", 0));
    folders(mounted, groups, "memory").iter().filter_map(limit).filter(|limit| *limit < NO_LIMIT).min()
}

/// In cores.
fn lowest_quota(mounted: &Path, groups: &str) -> Option<f64> {
    let quota = |folder: &PathBuf| {
        let of_version_1 = || number(folder, "cpu.cfs_quota_us", 0).zip(number(folder, "cpu.cfs_period_us", 0));
        let (quota, period) = number(folder, "cpu.max", 0).zip(number(folder, "cpu.max", 1)).or_else(of_version_1)?;
        Some(quota as f64 / period as f64)
    };
    folders(mounted, groups, "cpu").iter().filter_map(quota).reduce(f64::min)
}

/// `None` for `max` and `-1`, too, which say that there is no limit.
fn number(folder: &Path, file: &str, word: usize) -> Option<u64> {
    std::fs::read_to_string(folder.join(file)).ok()?.split_whitespace().nth(word)?.parse().ok()
}

/// Of the own group and those around it. `groups` is a process's `/proc/<pid>/cgroup`: lines such as `0::/a/b` (version 2) and
/// `4:memory:/a/b`. In a container the group's path may be that of the machine, and what is mounted the container's own: not all are there.
fn folders(mounted: &Path, groups: &str, controller: &str) -> Vec<PathBuf> {
    let of_line = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let root = match controllers {
            "" => mounted.to_owned(),
            _ => mounted.join(controllers.split(',').find(|name| *name == controller)?),
        };
        let names: PathBuf =
            Path::new(group).components().filter(|part| matches!(part, Component::Normal(_))).collect();
        Some(names.ancestors().map(|folder| root.join(folder)).collect::<Vec<_>>())
    };
    groups.lines().filter_map(of_line).flatten().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn write(folder: &Path, file: &str, text: &str) {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(folder.join(file), text).unwrap();
    }

    #[test]
    fn the_lowest_limit_of_the_own_group_and_those_around_it_counts_in_either_version() {
        let mounted = tempfile::tempdir().unwrap();
        let root = mounted.path();
        assert_eq!(lowest_limit(root, "0::/a/b\n"), None, "there is none");
        write(&root.join("a/b"), "memory.max", "max\n");
        assert_eq!(lowest_limit(root, "0::/a/b\n"), None);
        write(&root.join("a"), "memory.max", "1000000\n");
        assert_eq!(lowest_limit(root, "0::/a/b\n"), Some(1_000_000));
        write(&root.join("a/b"), "memory.max", "2000000\n");
        assert_eq!(lowest_limit(root, "0::/a/b\n"), Some(1_000_000));
        // As in a container: what is mounted is its own group.
        write(root, "memory.max", "500000\n");
        assert_eq!(lowest_limit(root, "0::/\n"), Some(500_000));
        assert_eq!(lowest_limit(root, "0::/../elsewhere\n"), Some(500_000));

        let first = tempfile::tempdir().unwrap();
        let groups = "9:name=systemd:/x\n4:cpu,memory:/docker/7\n0::/\n";
        write(&first.path().join("memory"), "memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(lowest_limit(first.path(), groups), None);
        write(&first.path().join("memory"), "memory.limit_in_bytes", "700000\n");
        assert_eq!(lowest_limit(first.path(), groups), Some(700_000));
    }

    #[test]
    fn a_quota_of_processors_may_be_part_of_one_in_either_version() {
        let mounted = tempfile::tempdir().unwrap();
        let root = mounted.path();
        write(&root.join("a/b"), "cpu.max", "max 100000\n");
        assert_eq!(lowest_quota(root, "0::/a/b\n"), None);
        write(&root.join("a"), "cpu.max", "25000 100000\n");
        assert_eq!(lowest_quota(root, "0::/a/b\n"), Some(0.25));
        write(&root.join("cpu"), "cpu.cfs_period_us", "100000\n");
        for (quota, cores) in [("-1\n", None), ("150000\n", Some(1.5))] {
            write(&root.join("cpu"), "cpu.cfs_quota_us", quota);
            assert_eq!(lowest_quota(root, "3:cpu,cpuacct:/docker/7\n"), cores);
        }
    }

    #[test]
    fn sizes_are_read_as_the_system_writes_them() {
        assert_eq!(field_bytes("Name:\tx\nVmHWM:\t   200 kB\nVmRSS:\t   100 kB\n", "VmRSS:"), Some(102_400));
    }

    #[test]
    fn what_fits_a_limit_needs_no_higher_one() {
        assert_eq!((limit_for(100 * MIB), limit_for(1000 * MIB)), (164 * MIB, 1200 * MIB));
        for limit in [0, 64 * MIB, 100 * MIB, 384 * MIB, 512 * MIB, 1200 * MIB, 7 << 30] {
            let memory = memory_within(limit);
            assert!(memory == 0 || limit_for(memory) <= limit, "{limit}: {memory}");
            assert!(limit < 65 * MIB || limit_for(memory + 2 * MIB) > limit, "{limit}: {memory} is too little");
        }
    }
}
