//! Preserves the spelling of string settings that a file format parses as numbers or booleans, so that `0042` does not
//! become `42`.

use config::{Value, ValueKind};

/// If `value` was parsed as a number or boolean, replaces it with the original token from the file's `text`.
pub(super) fn as_written(text: &str, setting: &str, value: Value) -> Value {
    if !matches!(value.kind, ValueKind::I64(_) | ValueKind::U64(_) | ValueKind::Float(_) | ValueKind::Boolean(_)) {
        return value;
    }
    let written = text.lines().find_map(|line| value_token(line, setting));
    written.map_or(value, |token| Value::new(None, token))
}

/// Returns the token that follows the key `setting` on a TOML, YAML or JSON line.
fn value_token<'a>(line: &'a str, setting: &str) -> Option<&'a str> {
    let (before, after) = line.split_once(setting)?;
    let begins = before.trim_end_matches(['"', '\'']).trim_end();
    let after = after.trim_start_matches(['"', '\'']).trim_start().strip_prefix([':', '='])?;
    let token = after.trim_start().split([' ', '\t', ',', '}', '#', '\r']).next()?;
    let is_name = begins.is_empty() || begins.ends_with(['{', ',']);
    (is_name && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_names_keep_their_spelling() {
        for (line, written) in [
            ("zone: 1.10", "1.10"),
            ("zone: 007 # James", "007"),
            ("  \"zone\": 1.10,", "1.10"),
            ("{\"weight\": 2, \"zone\":true}", "true"),
            ("zone = 0x1F\r", "0x1F"),
        ] {
            assert_eq!(value_token(line, "zone"), Some(written), "{line}");
        }
        for other in ["# zone: 2", "my-zone: 3", "zones: 3", "zone:"] {
            assert_eq!(value_token(other, "zone"), None, "{other}");
        }
    }
}
