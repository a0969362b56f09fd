//! Builds the libraries that inject faults into a process through `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::cli::root;

/// Builds a C file, given relative to the project, with the compiler that also links Rust programs.
pub fn build(source: &str) -> PathBuf {
    let source = root().join(source);
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(folder).unwrap();

    // Renamed into place, because another test process may be using the library.
    let built = tempfile::NamedTempFile::new_in(folder).unwrap().into_temp_path();
    let status = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&built).arg(&source).status().unwrap();
    assert!(status.success());

    let library = folder.join(source.file_name().unwrap()).with_extension("so");
    built.persist(&library).unwrap();

    library
}
