//! Resolves the references that the `nats` CLI allows in a context: `env://NAME`, `file://PATH`, the `data:` URIs that
//! `nats context add --embed` writes, and `$NAME` in paths. Errors never quote a value.

use super::secret_file::{self, without_line_end};
use crate::host::text_file;

/// A field's value, by its scheme.
enum Reference<'a> {
    Plain,
    Embedded,
    Variable(&'a str),
    File(&'a str),
}

fn reference(text: &str) -> Result<Reference<'_>, String> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    Ok(match scheme.to_ascii_lowercase().as_str() {
        "env" => Reference::Variable(rest),
        "file" => Reference::File(rest),
        scheme @ ("op" | "nsc") => {
            return Err(format!(
                "{scheme}:// is not supported; put the secret in a file and use --nats-creds, --nats-nkey, \
                 --nats-password-file or --nats-token-file"
            ));
        }
        _ if text_file::is_embedded(text.as_ref()) => Reference::Embedded,
        _ => Reference::Plain,
    })
}

/// Resolves a field that holds a secret, such as `password`.
pub(super) fn secret(text: &str) -> Result<String, String> {
    match reference(text)? {
        Reference::Plain => Ok(text.to_owned()),
        Reference::Embedded => secret_file::read(text),
        Reference::Variable(name) => Ok(without_line_end(&variable(name)?).to_owned()),
        Reference::File(path) => secret_file::read(&expand_variables(path)?),
    }
}

/// Resolves `creds` or `nkey` to a path that [`text_file::read`] accepts.
pub(super) fn credentials_file(text: &str) -> Result<String, String> {
    match reference(text)? {
        Reference::Embedded => Ok(text.to_owned()),
        Reference::Variable(name) => Ok(text_file::embed(&variable(name)?)),
        Reference::Plain | Reference::File(_) => path(text),
    }
}

/// Resolves a field that must name a file on disk, such as `ca`.
pub(super) fn path(text: &str) -> Result<String, String> {
    match reference(text)? {
        Reference::Plain => expand_variables(text),
        Reference::File(path) => expand_variables(path),
        Reference::Embedded | Reference::Variable(_) => Err("expected the path of a file".to_owned()),
    }
}

fn variable(name: &str) -> Result<String, String> {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty());
    value.ok_or_else(|| format!("the environment variable {} is not set or is empty", name.escape_debug()))
}

/// Expands `$NAME` and `${NAME}`.
fn expand_variables(path: &str) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = path;
    while let Some((before, after)) = rest.split_once('$') {
        let name_bytes = after.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count();
        let braced = after.strip_prefix('{').and_then(|after| after.split_once('}'));
        let (name, after) = braced.unwrap_or(after.split_at(name_bytes));

        expanded += before;
        expanded += &if name.is_empty() { "$".to_owned() } else { variable(name)? };
        rest = after;
    }

    Ok(expanded + rest)
}
