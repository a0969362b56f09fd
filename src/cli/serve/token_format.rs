//! Parses the file of `--http-tokens`. Any part of it may be a misplaced secret, so errors quote nothing.
//!
//! The tokens form one list in brackets, which makes every truncated file invalid. With `[[tokens]]` tables, a file
//! that ended just before a token's `prefixes` would be valid, and would grant that token all keys.

use std::collections::HashMap;

use crate::config::document::{self, MapEntry, Value};
use crate::http::{NamedToken, Rights, TokenRole};
use crate::types::nearest_name;

const FORMAT: &str = r#"tokens = [{ name = "…", secret = "…", role = "read" }, …]"#;
const FIELDS: [&str; 4] = ["name", "secret", "role", "prefixes"];
const NAME_MAX_BYTES: usize = 64;

/// # Errors
/// A message that describes the first mistake.
pub(super) fn parse(text: &str) -> Result<Vec<NamedToken>, String> {
    let mut tokens: Vec<NamedToken> = Vec::new();
    let mut numbers_by_secret = HashMap::new();

    for (number, item) in (1..).zip(token_list(text)?) {
        let token = parse_token(item).map_err(|reason| format!("token {number}: {reason}"))?;

        if let Some(earlier) = numbers_by_secret.insert(token.secret.clone(), number) {
            return Err(format!("token {number}: it has the same secret as token {earlier}"));
        }

        tokens.push(token);
    }

    Ok(tokens)
}

fn token_list(text: &str) -> Result<Vec<Value>, String> {
    let Value::Map(fields) = document::from_toml(text)? else { return Err(format!("expected {FORMAT}")) };

    if let Some(index) = text.lines().position(|line| line.trim_start().starts_with("[[")) {
        return Err(format!("line {}: write one list, which shows that the file is complete: {FORMAT}", index + 1));
    }

    let mut list = None;
    for field in fields {
        match field.value {
            Value::List(items) if field.key == "tokens" => list = Some(items),
            _ => return Err(format!("line {}: expected only {FORMAT}", field.line)),
        }
    }

    list.ok_or_else(|| format!("the file is empty; expected {FORMAT}"))
}

fn parse_token(item: Value) -> Result<NamedToken, String> {
    let Value::Map(fields) = item else { return Err(format!("expected a table, as in {FORMAT}")) };

    let mut name = None;
    let mut secret = None;
    let mut role = None;
    let mut prefixes = None;

    for MapEntry { key, line, value } in fields {
        let at_line = |reason: &str| format!("line {line}: {reason}");

        match key.as_str() {
            "name" => name = Some(parse_name(value).map_err(at_line)?),
            "secret" => secret = Some(parse_secret(value).map_err(at_line)?),
            "role" => role = Some(parse_role(value).map_err(at_line)?),
            "prefixes" => prefixes = Some(parse_prefixes(value).map_err(at_line)?),
            unknown => return Err(at_line(&unknown_field(unknown))),
        }
    }

    let name = name.ok_or("`name` is missing")?;
    let secret = secret.ok_or("`secret` is missing")?;
    let role = role.ok_or("`role` is missing")?;

    Ok(NamedToken { secret, rights: Rights { name, role, prefixes } })
}

fn unknown_field(key: &str) -> String {
    match nearest_name(key, FIELDS) {
        Some(nearest) => format!("unknown field; did you mean `{nearest}`?"),
        None => format!("unknown field; expected one of `{}`", FIELDS.join("`, `")),
    }
}

fn parse_name(value: Value) -> Result<String, &'static str> {
    match value {
        Value::Text(name) if (1..=NAME_MAX_BYTES).contains(&name.len()) && !name.contains(char::is_control) => Ok(name),
        _ => Err("`name` must be a string of 1 to 64 bytes, without control characters"),
    }
}

fn parse_secret(value: Value) -> Result<String, &'static str> {
    let Value::Text(secret) = value else { return Err("`secret` must be a string") };

    // A header cannot carry the white space, which a template may have added.
    let secret = secret.trim();
    if secret.is_empty() || !secret.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err("`secret` must have one or more printable ASCII characters");
    }

    if document::is_variable_reference(secret) {
        return Err("`secret` refers to a variable, which this file does not expand; write the secret itself");
    }

    Ok(secret.to_owned())
}

fn parse_role(value: Value) -> Result<TokenRole, &'static str> {
    let is_given = |role: &TokenRole| matches!(&value, Value::Text(text) if text.eq_ignore_ascii_case(role.name()));

    [TokenRole::Metrics, TokenRole::Read, TokenRole::Write, TokenRole::Admin]
        .into_iter()
        .find(is_given)
        .ok_or("`role` must be metrics, read, write or admin")
}

fn parse_prefixes(value: Value) -> Result<Vec<String>, &'static str> {
    match value {
        Value::List(items) if items.is_empty() => Err("`prefixes` is empty; omit it to grant all keys"),
        Value::List(items) => items.into_iter().map(parse_prefix).collect(),
        _ => Err("`prefixes` must be a list of strings"),
    }
}

fn parse_prefix(value: Value) -> Result<String, &'static str> {
    match value {
        Value::Text(prefix) if prefix.is_empty() => Err("a prefix is empty; omit `prefixes` to grant all keys"),
        Value::Text(prefix) if prefix.ends_with('*') => Err("a prefix is literal text, not a pattern; omit the *"),
        Value::Text(prefix) => Ok(prefix),
        _ => Err("`prefixes` must be a list of strings"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_to_a_variable_is_not_a_secret() {
        let file = |secret: &str| format!("tokens = [{{ name = 'a', secret = '{secret}', role = 'admin' }}]");

        assert!(parse(&file("${SHOP_TOKEN}")).is_err_and(|error| error.contains("refers to a variable")));
        assert!(parse(&file("x${7}$")).is_ok());
    }

    #[test]
    fn every_truncation_of_a_file_is_invalid() {
        let text = "tokens = [\n{ name = 'a', secret = 'x', role = 'read', prefixes = ['a:'] },\n\
                    { name = 'b', secret = 'y', role = 'write', prefixes = ['b:'] },\n]";
        assert!(parse(text).is_ok_and(|tokens| tokens.len() == 2));

        for length in 0..text.len() {
            assert!(parse(&text[..length]).is_err(), "{length}");
        }
    }
}
