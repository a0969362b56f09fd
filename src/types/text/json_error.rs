//! Explains why a text is not JSON.
//!
//! A parser says what it expected, such as "key must be a string". For text that was written by hand or pasted from a
//! web page, the cause is more useful: a trailing comma, a comment or an invisible character.

/// Text that is a mistake outside a string, and its name.
const MISTAKES: [(&str, &str); 12] = [
    ("//", "a comment"),
    ("/*", "a comment"),
    ("#", "a comment"),
    ("```", "a Markdown code fence"),
    ("'", "a single quote"),
    ("NaN", "NaN"),
    ("Infinity", "Infinity"),
    ("\u{201c}", "a typographic quote"),
    ("\u{a0}", "a no-break space (U+00A0)"),
    ("\u{202f}", "a no-break space (U+202F)"),
    ("\u{200b}", "a zero-width space (U+200B)"),
    ("\u{feff}", "a byte order mark"),
];

/// The cause of `error`, which came from parsing `text`, with its line and column. The result never quotes the text,
/// which may contain secrets.
pub(crate) fn describe_json_error(text: &[u8], error: &serde_json::Error) -> String {
    if text.trim_ascii().is_empty() {
        return "the input is empty".to_owned();
    }

    // Only this category of errors quotes the input.
    if error.is_data() {
        return format!("unexpected type or field at line {} column {}", error.line(), error.column());
    }

    mistake_up_to(text, error).unwrap_or_else(|| error.to_string())
}

/// Describes the first known mistake in the part of the text that the parser has read. Like the parser, it counts
/// columns in bytes.
fn mistake_up_to(text: &[u8], error: &serde_json::Error) -> Option<String> {
    let mut line = 1;
    let mut column = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;

    for (index, byte) in text.iter().enumerate() {
        column += 1;
        if (line, column) > (error.line(), error.column()) {
            break;
        }

        if !is_in_string && let Some(mistake) = mistake_at_start(&text[index..]) {
            return Some(format!("{mistake} at line {line} column {column} is not allowed in JSON"));
        }

        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b'\n' => {
                line += 1;
                column = 0;
            }
            _ => {}
        }
    }

    None
}

fn mistake_at_start(text: &[u8]) -> Option<&'static str> {
    if let Some(rest) = text.strip_prefix(b",") {
        return matches!(rest.trim_ascii_start().first(), Some(b'}' | b']')).then_some("a trailing comma");
    }

    MISTAKES.iter().find(|(start, _)| text.starts_with(start.as_bytes())).map(|(_, name)| *name)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_first_cause_is_named_with_its_position() {
        for (text, expected) in [
            (" \n", "the input is empty"),
            ("// note\n{}", "a comment at line 1 column 1"),
            ("{}\n # note", "a comment at line 2 column 2"),
            ("```json\n{}\n```", "a Markdown code fence at line 1 column 1"),
            ("{\"a\":1,\n}", "a trailing comma at line 1 column 7"),
            (r#"["\",]//",]"#, "a trailing comma at line 1 column 10"),
            ("{\"a\"\u{a0}:1}", "a no-break space (U+00A0) at line 1 column 5"),
            ("{'a':1}", "a single quote at line 1 column 2"),
            ("[1 2,]", "expected `,` or `]` at line 1 column 4"),
        ] {
            let parsed = serde_json::from_str::<Value>(text).unwrap_err();
            let skipped = crate::types::JsonText::parse(text.as_bytes()).unwrap_err();

            for error in [parsed, skipped] {
                let description = describe_json_error(text.as_bytes(), &error);
                assert!(description.starts_with(expected), "{text}: {description}");
            }
        }
    }

    #[test]
    fn a_value_of_the_wrong_type_is_not_quoted() {
        let text = br#""secret""#;
        let error = serde_json::from_slice::<u8>(text).unwrap_err();

        assert!(!describe_json_error(text, &error).contains("secret"));
    }
}
