//! Finds the examples on a Markdown page, and compares real output with the output that the page shows.

/// A `sh` block and the `text` block that follows it in the same section, if there is one.
#[derive(Debug, Default, PartialEq)]
pub struct Example {
    pub heading: String,
    pub steps: Vec<Step>,
    pub shown_output: Option<String>,
}

#[derive(Debug, PartialEq)]
pub enum Step {
    /// Consecutive lines, run by one shell.
    Script(String),
    /// A line that ends in `&`, without the `&`.
    Background(String),
}

pub fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut heading = "";
    let mut awaits_output = false;
    let mut lines = page.lines();

    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let body = lines.by_ref().take_while(|line| *line != "```").collect::<Vec<_>>().join("\n");

            if language == "sh" {
                examples.push(Example { heading: heading.to_owned(), steps: steps(&body), shown_output: None });
            } else if language == "text" && awaits_output {
                examples.last_mut().unwrap().shown_output = Some(body);
            }

            awaits_output = language == "sh";
        } else if line.starts_with('#') {
            heading = line.trim_start_matches('#').trim();
            awaits_output = false;
        }
    }

    examples
}

fn steps(block: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in block.replace(" \\\n", " ").lines() {
        let without_comment = line.split(" # ").next().unwrap().trim_end();
        match (without_comment.strip_suffix(" &"), steps.last_mut()) {
            (Some(command), _) => steps.push(Step::Background(command.to_owned())),
            (None, Some(Step::Script(script))) => script.extend(["\n", line]),
            (None, _) if line.is_empty() || line.starts_with('#') => {}
            (None, _) => steps.push(Step::Script(line.to_owned())),
        }
    }

    steps
}

/// The first line of `shown` that `output` lacks.
///
/// Lines must appear in order. A line may be part of a longer one, because `curl` prints no newline after a body.
/// `...` matches anything within a line, and runs of white space are equal.
pub fn first_missing_line<'a>(shown: &'a str, output: &str) -> Option<&'a str> {
    let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let output = output.lines().map(squeeze).collect::<Vec<_>>().join("\n");
    let mut rest = output.as_str();

    shown.lines().find(|line| match after_match(&squeeze(line), rest) {
        Some(after) => {
            rest = after;
            false
        }
        None => true,
    })
}

/// The text that follows the first match of `pattern`.
fn after_match<'a>(pattern: &str, text: &'a str) -> Option<&'a str> {
    let mut line_start = 0;
    for line in text.split('\n') {
        let end = pattern.split("...").map(str::trim).try_fold(0, |from, part| {
            let starts = line[from..].match_indices(part).map(|(at, _)| from + at);
            starts
                .map(|start| start..start + part.len())
                .find(|found| !splits_number(line, found))
                .map(|found| found.end)
        });

        if let Some(end) = end {
            return Some(&text[line_start + end..]);
        }

        line_start += line.len() + 1;
    }

    None
}

/// A shown `5` must not match the output `15` or `50`.
fn splits_number(line: &str, found: &std::ops::Range<usize>) -> bool {
    let is_digit = |at: usize| line.as_bytes().get(at).is_some_and(u8::is_ascii_digit);
    !found.is_empty() && [found.start, found.end].into_iter().any(|at| at > 0 && is_digit(at - 1) && is_digit(at))
}

#[test]
fn an_example_is_a_shell_block_with_the_next_text_block_of_its_section() {
    let page = "# A\n```sh\nserver \\\n  -js &  # first\na\n\nb\n```\nprose\n```text\nout\n```\n```sh\nc\n```\n## B\n```text\nx\n```";
    let steps = vec![Step::Background("server   -js".into()), Step::Script("a\n\nb".into())];
    let first = Example { heading: "A".into(), steps, shown_output: Some("out".into()) };
    let second = Example { heading: "A".into(), steps: vec![Step::Script("c".into())], shown_output: None };
    assert_eq!(examples(page), [first, second]);
}

#[test]
fn shown_output_matches_in_order_and_with_wildcards_within_a_line() {
    let output = "stored 'a' on   node-2\nAlice{\"value\":15}\nend";
    assert_eq!(first_missing_line("stored 'a' on node-...\nAlice\n{\"value\":15}", output), None);
    assert_eq!(first_missing_line("end\nAlice", output), Some("Alice"));
    assert_eq!(first_missing_line("Alice\nAlice", output), Some("Alice"));
    assert_eq!(first_missing_line("stored ... Alice", output), Some("stored ... Alice"));
    assert_eq!(first_missing_line("5", output), Some("5"));
    assert_eq!(first_missing_line("\"value\":1", output), Some("\"value\":1"));
}
