//! Checks that only the decoders base a decision on the wording of an error, so that rewording a message elsewhere
//! cannot change behaviour, and that each verdict is spelt in one place.
//!
//! The check is textual. It misses a search whose text and pattern have both been bound to other names.

use super::source::{Source, string_literals};
use super::{assert_none, product_files};

const DECODERS: &[&str] = &["src/rpc/wire/rejection.rs"];

const SEARCHES: &[&str] =
    &["contains", "starts_with", "ends_with", "strip_prefix", "strip_suffix", "split_once", "rsplit_once"];

/// The phrases that `Rejection` decodes, and the constants that it exports for writing them.
/// The first two start with a quote or a space, so that they do not match a field named `executed`.
const PHRASES: &[&str] = &[
    "\"executed",
    " executed",
    "outcome unknown",
    "been applied",
    "unknown operation",
    "PARTLY_APPLIED",
    "NOT_EXECUTED",
    "OUTCOME_UNKNOWN",
];

/// Lines of `--help` that explain the verdicts. They are not part of any error.
const HELP_LINES: &[&str] = &[
    "If too few replicas are in sync, the request is rejected and not executed.",
    "13   rejected and not executed: a temporary error or a failed condition",
    "14   outcome unknown: the request may have been executed",
];

/// Returns one message for each search in a `.message` field, and each search on a line with one of `PHRASES`.
fn wording_violations(file: &str, text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().collect();
    let mut wrong = Vec::new();

    for window in Source::read(text).tokens.windows(6) {
        let words: Vec<&str> = window.iter().map(|token| token.text.as_str()).collect();
        let [before, receiver, ".", method, "(", argument] = words[..] else { continue };
        if !SEARCHES.contains(&method) {
            continue;
        }

        // A borrowed argument is text built at run time, as when a message is checked for a repetition.
        let line = window[3].line;
        let is_fixed_text = argument != "&";
        let searches_message = before == "." && receiver == "message" && is_fixed_text;
        let has_phrase = PHRASES.iter().any(|phrase| lines[line - 1].contains(phrase));

        if searches_message || has_phrase {
            wrong.push(format!("{file}:{line}: `{method}` reads the wording of an error; add a fact to ErrorFacts"));
        }
    }

    wrong
}

#[test]
fn only_the_decoders_read_the_wording_of_an_error() {
    let mut wrong = Vec::new();
    for (file, text) in product_files() {
        let file = file.to_string_lossy().replace('\\', "/");
        if !DECODERS.contains(&file.as_str()) {
            wrong.extend(wording_violations(&file, &text));
        }
    }

    assert_none(&wrong);
}

#[test]
fn a_search_for_wording_is_detected() {
    for (code, violations) in [
        ("if error.message.ends_with(SUFFIX) {}", 1),
        ("let busy = error\n.message\n.contains(\"busy\");", 1),
        ("let cause = reason.strip_prefix(\"not executed: \");", 1),
        ("let found = [\"outcome unknown\"].iter().any(|word| text.contains(word));", 1),
        ("let is_repeated = failure.message.contains(&exit);", 0),
        ("let parts = text.split_once(':');", 0),
        ("let is_known = records.contains(record.executed.id);", 0),
        ("#[cfg(test)] mod tests { fn f() { error.message.contains(\"not executed\"); } }", 0),
    ] {
        assert_eq!(wording_violations("src/planted.rs", code).len(), violations, "{code}");
    }
}

/// The first line of each string literal that spells `verdict`.
fn lines_spelling(verdict: &str, text: &str) -> Vec<usize> {
    let spells = |line: &str| line.contains(verdict) && !HELP_LINES.contains(&line.trim());
    let literals = string_literals(text).into_iter();

    literals.filter(|(_, literal)| literal.lines().any(spells)).map(|(line, _)| line).collect()
}

#[test]
fn each_verdict_is_spelt_in_one_place() {
    let files = product_files();

    for (verdict, last_word) in [("not executed", "executed"), ("outcome unknown", "unknown")] {
        let mut places = Vec::new();
        for (file, text) in files.iter().filter(|(_, text)| text.contains(last_word)) {
            places.extend(lines_spelling(verdict, text).iter().map(|line| format!("{}:{line}", file.display())));
        }

        assert_eq!(places.len(), 1, "use ServiceError's constructor or the constant for '{verdict}': {places:#?}");
    }
}

#[test]
fn a_spelt_verdict_is_detected() {
    for (code, places) in [
        ("f(\"not executed: busy\");", 1),
        ("f(\"busy; not \\\n    executed\");", 1),
        ("f(r#\"not executed\"#);", 1),
        ("// Means \"not executed\".", 0),
        ("#[cfg(test)] mod tests { const A: &str = \"not executed\"; }", 0),
    ] {
        assert_eq!(lines_spelling("not executed", code).len(), places, "{code}");
    }
}
