//! Makes the disk of a running node full, slow or stalled. Only Linux can.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::common::node::NodeProcess;
use crate::common::preload;
use crate::exhaustion;
use crate::schedule::outages::DiskFault;

static SLOW_SYNCS: LazyLock<PathBuf> = LazyLock::new(|| preload::build_program("tests/campaign/slow_syncs.c"));

/// A command that runs `program` so that the disk of `data_dir` can fail.
pub fn command(program: &Path, data_dir: &Path) -> Command {
    if cfg!(not(target_os = "linux")) {
        return Command::new(program);
    }

    // A write beyond the limit on file sizes then fails, instead of killing the process.
    let mut command = Command::new("sh");
    command.args(["-c", r#"trap '' XFSZ && exec "$0" "$@""#]).arg(&*SLOW_SYNCS);
    command.args([switch(data_dir, DiskFault::Slow), switch(data_dir, DiskFault::Stalled)]).arg(program);

    command
}

/// The file whose existence turns a fault on.
fn switch(data_dir: &Path, fault: DiskFault) -> PathBuf {
    data_dir.with_extension(format!("{fault:?}"))
}

pub fn set(node: &NodeProcess, data_dir: &Path, fault: DiskFault, is_active: bool) {
    match fault {
        // The process ID of a node that has ended may belong to another process.
        DiskFault::Full if !node.is_running() => {}
        DiskFault::Full => {
            #[cfg(target_os = "linux")]
            exhaustion::set_disk_full(node, is_active);
        }
        DiskFault::Slow | DiskFault::Stalled if is_active => std::fs::write(switch(data_dir, fault), "").unwrap(),
        DiskFault::Slow | DiskFault::Stalled => std::fs::remove_file(switch(data_dir, fault)).unwrap(),
    }
}
