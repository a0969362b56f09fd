//! Reads a secret from the file that a setting such as `--http-token-file` names.

use super::error::ConfigError;
use super::parse;
use crate::host::redact::HIDDEN;
use crate::host::text_file;

/// Returns the value of the secret `name` in one source, which may give it directly, in a `file`, or both.
///
/// # Errors
/// Fails if the file is unreadable, is empty, or holds another secret than `given`. The error omits the path, which
/// may be the secret itself, given to the wrong setting.
pub(super) fn secret_or_file(
    name: &'static str,
    given: Option<String>,
    file: Option<String>,
) -> Result<Option<String>, ConfigError> {
    let Some(file) = file else { return Ok(given) };

    let invalid = |limit: String| ConfigError::Invalid { field: name, given: HIDDEN.to_owned(), limit };
    let secret = read(&file).map_err(|reason| invalid(format!("cannot use {name}-file: {reason}")))?;
    if given.is_some_and(|given| without_line_end(&given) != secret) {
        return Err(invalid(format!("{name}-file holds a different secret; set only one of them")));
    }

    Ok(Some(secret))
}

/// Reads a file that holds one secret.
pub(super) fn read(file: &str) -> Result<String, String> {
    match without_line_end(&text_file::read(&parse::path(file))?) {
        secret if secret.trim().is_empty() => Err("the file is empty".to_owned()),
        secret => Ok(secret.to_owned()),
    }
}

pub(super) fn without_line_end(text: &str) -> &str {
    text.trim_end_matches(['\r', '\n'])
}
