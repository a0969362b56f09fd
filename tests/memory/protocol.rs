//! Documentation checks: every table row in tests/failures.md names an existing test, and every link between
//! documents resolves.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::common::documents::documents;

/// Path abbreviations in the failure tables, with their expansions. Other files are under `tests/`.
const SHORT: [(&str, &str); 3] = [("m/", "src/ring/machine/tests/"), ("c/", "src/replica/tests/"), ("n/", "src/node/")];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn text(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The parts between backticks that look like `file.rs::name`.
fn named_tests(line: &str) -> Vec<(&str, &str)> {
    line.split('`')
        .skip(1)
        .step_by(2)
        .filter_map(|code| code.split_once("::"))
        .filter(|(f, _)| f.ends_with(".rs"))
        .collect()
}

/// Resolves `file` to a unique path, either in `tests/` or in the folder of one of the test binaries.
fn full_path(file: &str) -> Result<String, String> {
    if let Some(path) = SHORT.iter().find_map(|(short, long)| Some(format!("{long}{}", file.strip_prefix(short)?))) {
        return Ok(path);
    }

    let programs = fs::read_dir(root().join("tests")).unwrap().map(|entry| entry.unwrap().file_name());
    let programs = programs.map(|name| format!("tests/{}/{file}", name.to_string_lossy()));
    let mut found: Vec<String> =
        programs.chain([format!("tests/{file}")]).filter(|path| root().join(path).is_file()).collect();

    match (found.pop(), found.is_empty()) {
        (None, _) => Err(format!("there is no file {file} in tests or a folder of it")),
        (Some(path), true) => Ok(path),
        (Some(path), false) => Err(format!("{file} may be {path} or {}", found.join(" or "))),
    }
}

/// The names of the test functions in `source` that start with `beginning`.
fn tests_that_begin(source: &str, beginning: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut is_test = false;
    for line in source.lines().map(str::trim) {
        let function = line.strip_prefix("async ").unwrap_or(line).strip_prefix("fn ");
        match function.and_then(|rest| rest.split_once('(')) {
            Some((name, parameters)) => {
                // A macro runs such a function on each server.
                is_test |= parameters.contains("fn() -> NatsServer");

                if is_test && name.starts_with(beginning) {
                    found.push(name.to_owned());
                }

                is_test = false;
            }
            None => is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test"),
        }
    }

    found
}

/// Returns an error message unless exactly one test in `file` starts with `beginning`.
fn missing(file: &str, beginning: &str) -> Option<String> {
    let path = match full_path(file) {
        Ok(path) => path,
        Err(why) => return Some(why),
    };

    let Ok(source) = fs::read_to_string(root().join(&path)) else { return Some(format!("there is no file {path}")) };
    match tests_that_begin(&source, beginning).as_slice() {
        [_] => None,
        found => Some(format!("{path} has {} tests that begin with {beginning}: {found:?}", found.len())),
    }
}

#[test]
fn every_row_of_the_failure_tables_names_a_test_that_is_there() {
    let page = text("tests/failures.md");
    let wrong: Vec<String> =
        page.lines().flat_map(named_tests).filter_map(|(file, beginning)| missing(file, beginning)).collect();
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));

    let rows = page.lines().filter(|line| line.starts_with("| ") && !line.ends_with("| test |"));
    let rows: Vec<&str> = rows.filter(|line| !line.starts_with("|---")).collect();
    assert!(rows.len() > 60, "{} rows", rows.len());

    let silent: Vec<&&str> = rows.iter().filter(|row| named_tests(row).is_empty()).collect();
    assert!(silent.is_empty(), "rows without a test: {silent:#?}");
}

/// Two printed pages hold about 1,300 words.
#[test]
fn the_protocol_stays_two_pages_long() {
    let words = text("docs/internals/protocol.md").split_whitespace().count();
    assert!(
        words <= 1_350,
        "docs/internals/protocol.md has {words} words: what is detail belongs to docs/internals/replication.md or docs/internals/formats.md"
    );
}

#[test]
fn a_test_that_is_not_there_or_is_not_one_alone_is_noticed() {
    assert!(missing("nowhere.rs", "a").unwrap().contains("no file nowhere.rs"));
    assert!(missing("main.rs", "a").unwrap().contains("main.rs may be tests/"));
    assert!(missing("protocol.rs", "no_such").unwrap().contains("has 0 tests"));
    assert!(missing("protocol.rs", "").unwrap().contains("has 6 tests"));
    assert!(missing("protocol.rs", "root").is_some(), "no test");
    assert_eq!(missing("protocol.rs", "a_test_that_is_not_there"), None);
    assert_eq!(named_tests("| `on_own` | `m/moves.rs::a_claim` |"), [("m/moves.rs", "a_claim")]);
}

/// The anchors that a Git host generates for the page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let headings = page.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let anchor = |heading: &str| {
        let kept = heading.to_lowercase().replace(' ', "-");
        kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
    };

    headings.map(anchor).collect()
}

#[test]
fn every_link_between_the_documents_leads_somewhere() {
    let mut wrong = Vec::new();
    for page in documents() {
        let source = text(&page);
        let links = source.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
        for link in links.filter(|link| !link.contains("://") && !link.contains(' ')) {
            let (path, anchor) = link.split_once('#').map_or((link, None), |(path, anchor)| (path, Some(anchor)));
            let target: PathBuf = match path {
                "" => root().join(&page),
                path => root().join(&page).parent().unwrap().join(path),
            };

            if !target.exists() {
                wrong.push(format!("{page}: {link}: there is no such file"));
            } else if let Some(anchor) = anchor
                && !anchors(&fs::read_to_string(&target).unwrap()).contains(anchor)
            {
                wrong.push(format!("{page}: {link}: there is no such heading"));
            }
        }
    }

    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

#[test]
fn the_index_links_to_every_page_of_the_manual() {
    let index = text("docs/README.md");
    let link = |page: &str| format!("]({}", page.trim_start_matches("docs/"));
    let pages = documents().into_iter().filter(|page| page.starts_with("docs/") && !page.ends_with("README.md"));
    assert_eq!(pages.filter(|page| !index.contains(&link(page))).collect::<Vec<_>>(), Vec::<String>::new());
}

/// Table rows and lines of code cannot be wrapped.
#[test]
fn prose_is_wrapped_at_120_columns() {
    let mut too_long = Vec::new();
    for page in documents() {
        let mut in_code = false;
        for (index, line) in text(&page).lines().enumerate() {
            in_code ^= line.starts_with("```");

            if !in_code && !line.starts_with('|') && line.chars().count() > 120 {
                too_long.push(format!("{page}:{}", index + 1));
            }
        }
    }

    assert_eq!(too_long, Vec::<String>::new());
}
