//! Container memory and CPU limits, the limit on file descriptors, and huge pages.
//!
//! Reads the Linux cgroups (v2 and v1) of the process. The effective limit is the lowest of its own cgroup and all
//! ancestors. It is `None` if there is no limit, or on other systems.

use std::path::{Component, Path, PathBuf};

/// Where control groups are mounted.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// A limit of this size or more means no limit. cgroup v1 reports "unlimited" as the largest multiple of the page size.
const UNLIMITED_MIN_BYTES: u64 = 1 << 60;

/// Whether this process seems to run in a container.
#[cfg(feature = "cli")]
pub(crate) fn is_container() -> bool {
    let has_marker_file = ["/.dockerenv", "/run/.containerenv"].iter().any(|file| Path::new(file).exists());
    has_marker_file || ["KUBERNETES_SERVICE_HOST", "container"].iter().any(|name| std::env::var_os(name).is_some())
}

/// Whether a mount is attached at exactly this path. False on systems without `/proc`.
#[cfg(feature = "cli")]
pub(crate) fn is_mount_point(path: &Path) -> bool {
    let Ok(path) = std::fs::canonicalize(path) else { return false };
    let Ok(mounts) = std::fs::read_to_string("/proc/self/mountinfo") else { return false };

    let escaped_path = path.to_string_lossy().replace(' ', "\\040");
    mounts.lines().any(|mount| mount.split(' ').nth(4) == Some(&escaped_path))
}

/// The number of files and sockets that this process may have open. `None` if there is no limit.
#[cfg(feature = "http")]
pub(crate) fn descriptor_limit() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// The settings that a node changes for itself, and that its child processes would inherit.
#[cfg(feature = "cli")]
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(crate) struct InheritedSettings {
    descriptor_limit: Option<u64>,
    are_huge_pages_disabled: bool,
}

#[cfg(feature = "cli")]
impl InheritedSettings {
    /// The settings at the first call, which precedes any change.
    pub(crate) fn at_startup() -> Self {
        static AT_STARTUP: std::sync::OnceLock<InheritedSettings> = std::sync::OnceLock::new();

        *AT_STARTUP.get_or_init(|| {
            #[cfg(target_os = "linux")]
            let are_huge_pages_disabled = rustix::thread::transparent_huge_pages_are_disabled().unwrap_or(false);
            #[cfg(not(target_os = "linux"))]
            let are_huge_pages_disabled = false;

            Self { descriptor_limit: descriptor_limit(), are_huge_pages_disabled }
        })
    }

    /// Applies the settings to this process. A failure leaves a setting unchanged.
    pub(crate) fn restore(self) {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

        let _ = setrlimit(Resource::Nofile, Rlimit { current: self.descriptor_limit, ..getrlimit(Resource::Nofile) });

        #[cfg(target_os = "linux")]
        let _ = rustix::thread::disable_transparent_huge_pages(self.are_huge_pages_disabled);
    }
}

/// Disables transparent huge pages for this process, on Linux.
#[cfg(feature = "cli")]
pub(crate) fn disable_huge_pages() {
    InheritedSettings { are_huge_pages_disabled: true, ..InheritedSettings::at_startup() }.restore();
}

/// Raises the soft limit on file descriptors to the hard limit. A failure leaves the limit unchanged.
#[cfg(feature = "cli")]
pub(crate) fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    /// The most that macOS accepts, even if the hard limit is higher.
    const MACOS_OPEN_MAX: u64 = 10_240;

    let current = InheritedSettings::at_startup().descriptor_limit;
    let maximum = getrlimit(Resource::Nofile).maximum;
    let raise_to = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if raise_to(maximum).is_err() && current.is_some_and(|current| current < MACOS_OPEN_MAX) {
        let _ = raise_to(Some(MACOS_OPEN_MAX));
    }
}

/// The container's memory limit, in bytes.
pub(crate) fn memory_limit() -> Option<u64> {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_limit(Path::new(CGROUP_ROOT), &cgroups)
}

/// The memory of the whole machine. `procfs::Meminfo` would fail under gVisor, which omits fields that it requires.
pub(crate) fn machine_memory_bytes() -> Option<u64> {
    field_bytes(&std::fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")
}

/// The resident set size of this process. Unlike the limits, it comes from counters that the kernel reads without
/// waiting, so a runtime thread may call this.
#[cfg(target_os = "linux")]
pub(crate) fn resident_bytes() -> Option<u64> {
    use procfs::FromRead;

    // It is read ten times a second, and this file is much cheaper to produce than `status`.
    let statm = procfs::process::StatM::from_file("/proc/self/statm").ok()?;
    Some(statm.resident * procfs::page_size())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn resident_bytes() -> Option<u64> {
    None
}

/// Parses a line such as `MemTotal:  100 kB`.
fn field_bytes(text: &str, field: &str) -> Option<u64> {
    let kibibytes: u64 =
        text.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes * 1024)
}

/// Number of cores available to the process. The standard library honours quotas, but rounds half a core up to 1.
pub(crate) fn cores() -> f64 {
    let whole_cores = std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64);
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    lowest_quota(Path::new(CGROUP_ROOT), &cgroups).map_or(whole_cores, |quota| quota.min(whole_cores))
}

fn lowest_limit(mount_point: &Path, cgroups: &str) -> Option<u64> {
    let limit =
        |dir: &PathBuf| read_number(dir, "memory.max", 0).or_else(|| read_number(dir, "memory.limit_in_bytes", 0));
    cgroup_dirs(mount_point, cgroups, "memory")
        .iter()
        .filter_map(limit)
        .filter(|limit| *limit < UNLIMITED_MIN_BYTES)
        .min()
}

/// The lowest CPU quota, in cores.
fn lowest_quota(mount_point: &Path, cgroups: &str) -> Option<f64> {
    // v2 has the quota and the period in one file, and v1 in two.
    let quota = |dir: &PathBuf| {
        let v1_quota = || read_number(dir, "cpu.cfs_quota_us", 0).zip(read_number(dir, "cpu.cfs_period_us", 0));
        let (quota, period) = read_number(dir, "cpu.max", 0).zip(read_number(dir, "cpu.max", 1)).or_else(v1_quota)?;
        Some(quota as f64 / period as f64)
    };

    cgroup_dirs(mount_point, cgroups, "cpu").iter().filter_map(quota).reduce(f64::min)
}

/// Parses the word at `word_index` in a file. Also returns `None` for `max` and `-1`, which mean unlimited.
fn read_number(dir: &Path, file: &str, word_index: usize) -> Option<u64> {
    std::fs::read_to_string(dir.join(file)).ok()?.split_whitespace().nth(word_index)?.parse().ok()
}

/// Directories of the process's cgroup and its ancestors. `cgroups` is the content of `/proc/<pid>/cgroup`, with lines
/// such as `0::/a/b` (v2) and `4:memory:/a/b` (v1). Some may not exist: in a container the path may be the host's while
/// the mount is the container's own.
fn cgroup_dirs(mount_point: &Path, cgroups: &str, controller: &str) -> Vec<PathBuf> {
    let dirs_of_line = |line: &str| {
        let (_hierarchy_id, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        let root = match controllers {
            "" => mount_point.to_owned(),
            _ => mount_point.join(controllers.split(',').find(|name| *name == controller)?),
        };

        let relative_path: PathBuf =
            Path::new(group).components().filter(|part| matches!(part, Component::Normal(_))).collect();
        Some(relative_path.ancestors().map(|dir| root.join(dir)).collect::<Vec<_>>())
    };

    cgroups.lines().filter_map(dirs_of_line).flatten().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    #[cfg(all(target_os = "linux", feature = "cli"))]
    fn only_the_root_of_a_mount_is_a_mount_point() {
        assert!(is_mount_point(Path::new("/proc")));
        assert!(!is_mount_point(Path::new("/proc/version")));
    }

    fn write(dir: &Path, file: &str, text: &str) {
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(dir.join(file), text).unwrap();
    }

    #[test]
    fn the_lowest_ancestor_limit_applies_in_both_cgroup_versions() {
        let mount_point = tempfile::tempdir().unwrap();
        let root = mount_point.path();
        assert_eq!(lowest_limit(root, "0::/a/b\n"), None, "there is none");
        write(&root.join("a/b"), "memory.max", "max\n");
        assert_eq!(lowest_limit(root, "0::/a/b\n"), None);
        write(&root.join("a"), "memory.max", "1000000\n");
        assert_eq!(lowest_limit(root, "0::/a/b\n"), Some(1_000_000));
        write(&root.join("a/b"), "memory.max", "2000000\n");
        assert_eq!(lowest_limit(root, "0::/a/b\n"), Some(1_000_000));
        // As in a container, where the mount root is the process's own cgroup.
        write(root, "memory.max", "500000\n");
        assert_eq!(lowest_limit(root, "0::/\n"), Some(500_000));
        assert_eq!(lowest_limit(root, "0::/../elsewhere\n"), Some(500_000));

        let v1_mount = tempfile::tempdir().unwrap();
        let cgroups = "9:name=systemd:/x\n4:cpu,memory:/docker/7\n0::/\n";
        write(&v1_mount.path().join("memory"), "memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(lowest_limit(v1_mount.path(), cgroups), None);
        write(&v1_mount.path().join("memory"), "memory.limit_in_bytes", "700000\n");
        assert_eq!(lowest_limit(v1_mount.path(), cgroups), Some(700_000));
    }

    #[test]
    fn cpu_quotas_may_be_fractional_in_both_cgroup_versions() {
        let mount_point = tempfile::tempdir().unwrap();
        let root = mount_point.path();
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
}
