//! Lists the project's Markdown pages.

use std::fs;
use std::path::Path;

const OUTSIDE_DOCS: &[&str] =
    &["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "benches/README.md", "tests/failures.md", "tests/sim/guards.md"];

/// All pages, as sorted paths from the project's root.
pub fn documents() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages: Vec<String> = OUTSIDE_DOCS.iter().copied().map(str::to_owned).collect();
    let mut folders = vec![root.join("docs")];

    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(path.strip_prefix(root).unwrap().display().to_string());
            }
        }
    }

    pages.sort();
    pages
}
