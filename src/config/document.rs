//! Parses TOML, YAML and JSON into one tree whose scalars keep their spelling, so that the token `0123` does not become
//! `123`. Errors give a position and never quote the text, which may hold a secret.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use toml::de::{DeTable, DeValue};
use yaml_rust2::parser::{Event, Parser, Tag};
use yaml_rust2::scanner::TScalarStyle;

use crate::types::describe_json_error;

/// Bounds the recursion. Valid settings have three levels.
const DEPTH_MAX: usize = 8;
/// Prefix of YAML's standard tags, such as `!!str`.
const STANDARD_TAGS: &str = "tag:yaml.org,2002:";

#[derive(Clone)]
pub(crate) enum Value {
    Null,
    /// A string, or a number or boolean as it was written.
    Text(String),
    List(Vec<Value>),
    Map(Vec<MapEntry>),
}

#[derive(Clone)]
pub(crate) struct MapEntry {
    pub(crate) key: String,
    pub(crate) line: usize,
    pub(crate) value: Value,
}

fn line_at(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

/// Text that is copied from a web page or a word processor can have these in place of spaces.
pub(super) fn is_unusual_space(c: char) -> bool {
    !c.is_ascii() && c.is_whitespace() || matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}')
}

/// Describes a syntax error, with its likely cause. Parsers notice an unusual space up to one line late.
fn syntax_error(text: &str, line: usize, problem: &str) -> String {
    if text.trim_start().starts_with("```") {
        return format!("line {line}: {problem}; remove the Markdown code fence");
    }

    let nearby = (1..=line).zip(text.lines()).skip(line.saturating_sub(2));

    match nearby.filter(|(_, text)| text.contains(is_unusual_space)).last() {
        Some((cause, _)) => {
            format!("line {line}: {problem}; line {cause} has a no-break or invisible space, so retype its spaces")
        }
        None => format!("line {line}: {problem}"),
    }
}

fn too_deep(line: usize) -> String {
    format!("line {line}: the value is nested too deeply")
}

pub(crate) fn from_toml(text: &str) -> Result<Value, String> {
    let table = DeTable::parse(text).map_err(|error| match error.span() {
        Some(span) => syntax_error(text, line_at(text, span.start), &format!("invalid TOML: {}", error.message())),
        None => format!("invalid TOML: {}", error.message()),
    })?;

    Ok(toml_table(text, table.into_inner()))
}

fn toml_table(text: &str, table: DeTable<'_>) -> Value {
    let fields = table.into_iter().map(|(key, value)| MapEntry {
        line: line_at(text, key.span().start),
        key: key.into_inner().into_owned(),
        value: toml_value(text, value),
    });

    Value::Map(fields.collect())
}

fn toml_value(text: &str, value: toml::Spanned<DeValue<'_>>) -> Value {
    let span = value.span();
    match value.into_inner() {
        DeValue::String(string) => Value::Text(string.into_owned()),
        DeValue::Array(items) => Value::List(items.into_iter().map(|item| toml_value(text, item)).collect()),
        DeValue::Table(table) => toml_table(text, table),
        _ => Value::Text(text.get(span).unwrap_or_default().to_owned()),
    }
}

/// Of two equal keys, the last one wins.
pub(super) fn from_json(text: &str) -> Result<Value, String> {
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }

    let root = serde_json::from_str(text)
        .map_err(|error| format!("invalid JSON: {}", describe_json_error(text.as_bytes(), &error)))?;
    json_value(text, root, 0)
}

/// `raw` is a slice of `text`.
fn json_value(text: &str, raw: &RawValue, depth: usize) -> Result<Value, String> {
    let line = |raw: &RawValue| line_at(text, raw.get().as_ptr().addr().saturating_sub(text.as_ptr().addr()));
    let invalid = |_| format!("line {}: invalid JSON: a string has an invalid escape sequence", line(raw));

    if depth > DEPTH_MAX {
        return Err(too_deep(line(raw)));
    }

    Ok(match raw.get().bytes().next() {
        Some(b'{') => {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(raw.get()).map_err(invalid)?;
            let field =
                |(key, raw)| json_value(text, raw, depth + 1).map(|value| MapEntry { key, line: line(raw), value });
            Value::Map(fields.into_iter().map(field).collect::<Result<_, _>>()?)
        }
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(raw.get()).map_err(invalid)?;
            Value::List(items.into_iter().map(|raw| json_value(text, raw, depth + 1)).collect::<Result<_, _>>()?)
        }
        Some(b'"') => Value::Text(serde_json::from_str(raw.get()).map_err(invalid)?),
        Some(b'n') => Value::Null,
        _ => Value::Text(raw.get().to_owned()),
    })
}

/// An empty file is [`Value::Null`].
pub(super) fn from_yaml(text: &str) -> Result<Value, String> {
    let mut reader = YamlReader { text, parser: Parser::new_from_str(text), anchors: BTreeMap::new() };
    let mut root = Value::Null;
    loop {
        match reader.next_event()? {
            (Event::StreamEnd, _) => return Ok(root),
            (Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _) => {}
            (event, line) => match (reader.value(event, line, 0)?, &root) {
                (Value::Null, _) => {}
                (document, Value::Null) => root = document,
                _ => return Err(format!("line {line}: a second YAML document begins; the file must have only one")),
            },
        }
    }
}

/// Builds values from the parser's events. The library's own tree keeps only the numeric value of an integer.
struct YamlReader<'a> {
    text: &'a str,
    parser: Parser<std::str::Chars<'a>>,
    anchors: BTreeMap<usize, Value>,
}

impl YamlReader<'_> {
    /// Returns the next event and its line.
    fn next_event(&mut self) -> Result<(Event, usize), String> {
        let (event, position) = self.parser.next_token().map_err(|error| {
            // One message ends with the offending character.
            let problem = error.info().split(": `").next().unwrap_or_default();
            syntax_error(self.text, error.marker().line(), &format!("invalid YAML: {problem}"))
        })?;

        Ok((event, position.line()))
    }

    /// Reads the value that starts with `event`.
    fn value(&mut self, event: Event, line: usize, depth: usize) -> Result<Value, String> {
        if depth > DEPTH_MAX {
            return Err(too_deep(line));
        }

        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => (yaml_scalar(text, style, tag, line)?, anchor),
            Event::SequenceStart(anchor, _) => (self.list(depth + 1)?, anchor),
            Event::MappingStart(anchor, _) => (self.map(depth + 1)?, anchor),
            Event::Alias(anchor) => {
                let value = self.anchors.get(&anchor).cloned();
                return value.ok_or_else(|| format!("line {line}: invalid YAML: an alias refers to itself"));
            }
            _ => return Err(format!("line {line}: invalid YAML: expected a value")),
        };

        // 0 means that the value has no anchor.
        if anchor != 0 {
            self.anchors.insert(anchor, value.clone());
        }

        Ok(value)
    }

    fn list(&mut self, depth: usize) -> Result<Value, String> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd, _) => return Ok(Value::List(items)),
                (event, line) => items.push(self.value(event, line, depth)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, String> {
        let mut fields: Vec<MapEntry> = Vec::new();
        loop {
            let (event, line) = self.next_event()?;
            if event == Event::MappingEnd {
                return Ok(Value::Map(fields));
            }

            let Value::Text(key) = self.value(event, line, depth)? else {
                return Err(format!("line {line}: expected a key; put a value that starts with '{{' in quotes"));
            };

            if let Some(first) = fields.iter().find(|field| field.key == key) {
                return Err(format!("line {line}: duplicate of the key on line {}", first.line));
            }

            let (event, value_line) = self.next_event()?;
            fields.push(MapEntry { key, line, value: self.value(event, value_line, depth)? });
        }
    }
}

fn yaml_scalar(text: String, style: TScalarStyle, tag: Option<Tag>, line: usize) -> Result<Value, String> {
    // Ignoring the tag of `!secret name` would make the name the password.
    if tag.as_ref().is_some_and(|tag| tag.handle != STANDARD_TAGS) {
        return Err(format!("line {line}: YAML tags are not supported; put a value that starts with '!' in quotes"));
    }

    let is_string = tag.is_some_and(|tag| tag.suffix == "str");
    let is_null = match style {
        TScalarStyle::SingleQuoted | TScalarStyle::DoubleQuoted => false,
        TScalarStyle::Literal | TScalarStyle::Folded => text.trim().is_empty(),
        TScalarStyle::Plain => text.is_empty() || !is_string && matches!(text.as_str(), "~" | "null"),
    };

    Ok(if is_null { Value::Null } else { Value::Text(text) })
}
