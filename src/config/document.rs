//! Parses TOML, YAML and JSON into one tree whose scalars keep their spelling, so that the token `0123` does not become
//! `123`. Errors give a position and never quote the text, which may hold a secret.

use std::collections::BTreeMap;

use toml::de::{DeTable, DeValue};
use yaml_rust2::parser::{Event, Parser, Tag};
use yaml_rust2::scanner::TScalarStyle;

use crate::types::{JsonText, describe_json_error, parse_json};

/// Bounds the recursion. Valid settings have three levels.
const DEPTH_MAX: usize = 8;
/// Bounds the copies that YAML's anchors and aliases cause, which can grow exponentially with the length of the file.
const COPIED_BYTES_MAX: usize = 4 << 20;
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

impl Value {
    /// Roughly the memory of a copy.
    fn bytes(&self) -> usize {
        let content_bytes = match self {
            Self::Null => 0,
            Self::Text(text) => text.len(),
            Self::List(items) => items.iter().map(Self::bytes).sum(),
            Self::Map(fields) => fields.iter().map(|field| field.key.len() + field.value.bytes()).sum(),
        };

        size_of::<MapEntry>() + content_bytes
    }

    fn depth(&self) -> usize {
        match self {
            Self::Null | Self::Text(_) => 0,
            Self::List(items) => 1 + items.iter().map(Self::depth).max().unwrap_or(0),
            Self::Map(fields) => 1 + fields.iter().map(|field| field.value.depth()).max().unwrap_or(0),
        }
    }
}

/// A document, with the offsets of its line breaks.
struct IndexedText<'a> {
    text: &'a str,
    line_ends: Vec<usize>,
}

impl<'a> IndexedText<'a> {
    fn new(text: &'a str) -> Self {
        Self { text, line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect() }
    }

    fn line_at(&self, offset: usize) -> usize {
        1 + self.line_ends.partition_point(|end| *end < offset)
    }
}

/// Whether the whole text is a reference to a variable, such as `${TOKEN}`. As a secret, anybody could guess it.
pub(crate) fn is_variable_reference(text: &str) -> bool {
    let text = text.trim();
    text.starts_with("${") && text.ends_with('}')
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
    let source = IndexedText::new(text);
    let table = DeTable::parse(text).map_err(|error| match error.span() {
        Some(span) => syntax_error(text, source.line_at(span.start), &format!("invalid TOML: {}", error.message())),
        None => format!("invalid TOML: {}", error.message()),
    })?;

    Ok(toml_table(&source, table.into_inner()))
}

fn toml_table(source: &IndexedText<'_>, table: DeTable<'_>) -> Value {
    let fields = table.into_iter().map(|(key, value)| MapEntry {
        line: source.line_at(key.span().start),
        key: key.into_inner().into_owned(),
        value: toml_value(source, value),
    });

    Value::Map(fields.collect())
}

fn toml_value(source: &IndexedText<'_>, value: toml::Spanned<DeValue<'_>>) -> Value {
    let span = value.span();
    match value.into_inner() {
        DeValue::String(string) => Value::Text(string.into_owned()),
        DeValue::Array(items) => Value::List(items.into_iter().map(|item| toml_value(source, item)).collect()),
        DeValue::Table(table) => toml_table(source, table),
        _ => Value::Text(source.text.get(span).unwrap_or_default().to_owned()),
    }
}

/// Of two equal keys, the last one wins.
pub(super) fn from_json(text: &str) -> Result<Value, String> {
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }

    let root = JsonText::parse(text.as_bytes())
        .map_err(|error| format!("invalid JSON: {}", describe_json_error(text.as_bytes(), &error)))?;
    json_value(&IndexedText::new(text), root, 0)
}

/// `raw` is a slice of the source's text.
fn json_value(source: &IndexedText<'_>, raw: JsonText<'_>, depth: usize) -> Result<Value, String> {
    let line =
        |raw: JsonText<'_>| source.line_at(raw.as_str().as_ptr().addr().saturating_sub(source.text.as_ptr().addr()));
    let invalid = |_| format!("line {}: invalid JSON: a string has an invalid escape sequence", line(raw));

    if depth > DEPTH_MAX {
        return Err(too_deep(line(raw)));
    }

    Ok(match raw.as_str().bytes().next() {
        Some(b'{') => {
            let fields: BTreeMap<String, JsonText<'_>> = parse_json(raw.as_str().as_bytes()).map_err(invalid)?;
            let field =
                |(key, raw)| json_value(source, raw, depth + 1).map(|value| MapEntry { key, line: line(raw), value });
            Value::Map(fields.into_iter().map(field).collect::<Result<_, _>>()?)
        }
        Some(b'[') => {
            let items: Vec<JsonText<'_>> = parse_json(raw.as_str().as_bytes()).map_err(invalid)?;
            Value::List(items.into_iter().map(|raw| json_value(source, raw, depth + 1)).collect::<Result<_, _>>()?)
        }
        Some(b'"') => Value::Text(serde_json::from_str(raw.as_str()).map_err(invalid)?),
        Some(b'n') => Value::Null,
        _ => Value::Text(raw.as_str().to_owned()),
    })
}

/// An empty file is [`Value::Null`].
pub(super) fn from_yaml(text: &str) -> Result<Value, String> {
    let mut reader = YamlReader { text, parser: Parser::new_from_str(text), anchors: BTreeMap::new(), copied_bytes: 0 };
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
    copied_bytes: usize,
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
            Event::Alias(anchor) => return self.alias(anchor, line, depth),
            _ => return Err(format!("line {line}: invalid YAML: expected a value")),
        };

        // 0 means that the value has no anchor.
        if anchor != 0 {
            self.count_copy(value.bytes(), line)?;
            self.anchors.insert(anchor, value.clone());
        }

        Ok(value)
    }

    fn alias(&mut self, anchor: usize, line: usize, depth: usize) -> Result<Value, String> {
        let value = self.anchors.get(&anchor).cloned();
        let value = value.ok_or_else(|| format!("line {line}: invalid YAML: an alias refers to itself"))?;

        self.count_copy(value.bytes(), line)?;
        if depth + value.depth() > DEPTH_MAX {
            return Err(too_deep(line));
        }

        Ok(value)
    }

    fn count_copy(&mut self, bytes: usize, line: usize) -> Result<(), String> {
        self.copied_bytes += bytes;

        if self.copied_bytes > COPIED_BYTES_MAX {
            return Err(format!("line {line}: the YAML aliases expand to more than {} MiB", COPIED_BYTES_MAX >> 20));
        }

        Ok(())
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
        let mut key_lines = BTreeMap::new();

        loop {
            let (event, line) = self.next_event()?;
            if event == Event::MappingEnd {
                return Ok(Value::Map(fields));
            }

            let Value::Text(key) = self.value(event, line, depth)? else {
                return Err(format!("line {line}: expected a key; put a value that starts with '{{' in quotes"));
            };

            if let Some(first_line) = key_lines.insert(key.clone(), line) {
                return Err(format!("line {line}: duplicate of the key on line {first_line}"));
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Each level is a list of `width` aliases of the previous one.
    fn nested_aliases(levels: usize, width: usize) -> String {
        let level = |n: usize| format!("a{n}: &a{n} [{}]\n", vec![format!("*a{}", n - 1); width].join(", "));
        "a0: &a0 text\n".to_owned() + &String::from_iter((1..=levels).map(level))
    }

    #[test]
    fn aliases_are_bounded_in_size_and_depth() {
        assert!(from_yaml(&nested_aliases(3, 9)).is_ok());

        let too_large = from_yaml(&nested_aliases(7, 9)).err().unwrap();
        assert!(too_large.contains("aliases expand to more than 4 MiB"), "{too_large}");

        let too_deep = from_yaml(&nested_aliases(100, 1)).err().unwrap();
        assert!(too_deep.contains("nested too deeply"), "{too_deep}");
    }

    /// With a scan for each key, this would take hours.
    #[test]
    fn long_documents_are_read_with_their_line_numbers() {
        const KEYS: usize = 100_000;

        let lines = |line: fn(usize) -> String| Vec::from_iter((0..KEYS).map(line));
        let toml = from_toml(&lines(|n| format!("k{n} = 1")).join("\n"));
        let yaml = from_yaml(&lines(|n| format!("k{n}: 1")).join("\n"));
        let json = from_json(&format!("{{{}}}", lines(|n| format!("\"k{n}\": 1")).join(",\n")));

        for document in [toml, yaml, json] {
            let Ok(Value::Map(fields)) = document else { panic!("not a map") };

            assert_eq!(fields.len(), KEYS);
            assert!(fields.iter().all(|field| field.key == format!("k{}", field.line - 1)));
        }
    }
}
