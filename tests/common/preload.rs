//! Builds the C code that injects faults into a process, mostly through `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::cli::root;

/// Builds a C file, given relative to the project, with the compiler that also links Rust programs.
pub fn build(source: &str) -> PathBuf {
    compile(source, &["-shared", "-fPIC"], "so")
}

/// Like [`build`], for a file with a `main`.
pub fn build_program(source: &str) -> PathBuf {
    compile(source, &["-pthread"], "")
}

fn compile(source: &str, flags: &[&str], extension: &str) -> PathBuf {
    let source = root().join(source);
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(folder).unwrap();

    // Renamed into place, because another test process may be using the file.
    let built = tempfile::NamedTempFile::new_in(folder).unwrap().into_temp_path();
    let status = Command::new("cc").arg("-std=gnu23").args(flags).arg("-o").arg(&built).arg(&source).status().unwrap();
    assert!(status.success());

    let output = folder.join(source.file_name().unwrap()).with_extension(extension);
    built.persist(&output).unwrap();

    output
}
