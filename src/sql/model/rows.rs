//! Describes the database rows that back a cache, and builds the SQLite and PostgreSQL queries for them.
//!
//! The key is always a bound parameter, never part of the SQL text. Names follow SQL quoting rules.

use super::error::{DatabaseError, InvalidIdentifier};
use super::statements::RowStatements;
#[cfg(feature = "sqlite")]
use super::statements::sqlite_key_condition;
use crate::cache::ContentType;

/// Maps cache keys to the rows of a table or query, and selects the value.
///
/// Names are lowercased unless they are in double quotes. Quote a name that has a capital letter outside ASCII.
///
/// ```
/// use nats_ring::sql::Rows;
///
/// // The key `user:7` holds the row whose `id` is 7, as a JSON object.
/// let users = Rows::of_table("users", "id").with_prefix("user:");
/// // One column as the value. Only this form can also be written.
/// let carts = Rows::of_table("carts", "id").value("contents").with_prefix("cart:");
/// // The first row of a query.
/// let totals = Rows::of_query("SELECT sum(price) AS total FROM orders WHERE customer = $1").with_prefix("total:");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rows {
    source: RowSource,
    prefix: String,
    content_type: Option<ContentType>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RowSource {
    Table { table: String, key: String, value: Option<String> },
    Query(String),
}

impl Rows {
    /// Looks up the row of `table` by its `key` column. The value is a JSON object of all columns.
    pub fn of_table(table: impl Into<String>, key: impl Into<String>) -> Self {
        Self::new(RowSource::Table { table: table.into(), key: key.into(), value: None })
    }

    /// Runs `query` with the key as `$1`. The value is the first row, as a JSON object.
    pub fn of_query(query: impl Into<String>) -> Self {
        Self::new(RowSource::Query(query.into()))
    }

    fn new(source: RowSource) -> Self {
        Self { source, prefix: String::new(), content_type: None }
    }

    /// Uses one column of the table as the value. JSON and numeric columns yield JSON, and others text or bytes.
    /// Ignored for a query.
    #[must_use]
    pub fn value(mut self, column: impl Into<String>) -> Self {
        if let RowSource::Table { value, .. } = &mut self.source {
            *value = Some(column.into());
        }

        self
    }

    /// Sets a prefix that cache keys have and database keys do not.
    #[must_use]
    pub fn with_prefix(self, prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// Sets the content type of the values, regardless of the column's type.
    #[must_use]
    pub fn with_content_type(self, content_type: ContentType) -> Self {
        Self { content_type: Some(content_type), ..self }
    }

    /// The same rows, with only the ASCII letters of unquoted names lowercased, as both databases do. Returns `None` if
    /// that makes no difference.
    #[cfg(feature = "cli")]
    pub(crate) fn with_ascii_case_folding(&self) -> Option<Self> {
        let RowSource::Table { table, key, value } = &self.source else { return None };

        let respell = |name: &String| match quote_folded(name, str::to_ascii_lowercase) {
            Ok(quoted) if quote_identifier(name).as_ref() != Ok(&quoted) => quoted,
            _ => name.clone(),
        };

        let source = RowSource::Table { table: respell(table), key: respell(key), value: value.as_ref().map(respell) };
        (source != self.source).then(|| Self { source, ..self.clone() })
    }

    pub(in crate::sql) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The table name as given; empty for a query.
    pub(in crate::sql) fn table(&self) -> &str {
        match &self.source {
            RowSource::Table { table, .. } => table,
            RowSource::Query(_) => "",
        }
    }

    /// Builds the write statements. Fails unless this is a table with a value column.
    pub(in crate::sql) fn for_writing(&self) -> Result<RowStatements, DatabaseError> {
        match &self.source {
            RowSource::Table { table, key, value: Some(value) } => {
                Ok(RowStatements::new(&quote_identifier(table)?, &quote_identifier(key)?, &quote_identifier(value)?))
            }
            _ => Err(DatabaseError::NotWritable),
        }
    }

    pub(in crate::sql) fn content_type(&self) -> Option<&ContentType> {
        self.content_type.as_ref()
    }

    /// Whether the value is the whole row.
    #[cfg(feature = "sqlite")]
    pub(in crate::sql) fn is_whole_row(&self) -> bool {
        !matches!(&self.source, RowSource::Table { value: Some(_), .. })
    }

    /// Builds a query for the value as text, its type, and the spellings of the key as stored.
    #[cfg(feature = "postgres")]
    pub(in crate::sql) fn for_postgres(&self) -> Result<String, InvalidIdentifier> {
        Ok(match &self.source {
            RowSource::Table { table, key, value } => {
                let table = quote_identifier(table)?;
                let key = quote_identifier(key)?;
                let value = match value {
                    // `COALESCE` converts a domain to its underlying type.
                    Some(value) => {
                        format!("t.{0}::text, pg_typeof(COALESCE(t.{0}, NULL))::text", quote_identifier(value)?)
                    }
                    // Without `.*`, a column named `t` would take the place of the row.
                    None => "to_jsonb(t.*)::text, 'jsonb'".to_owned(),
                };

                // The cast of an `inet` appends a netmask that its usual form lacks.
                format!(
                    "SELECT {value}, ARRAY[t.{key}::text, CASE WHEN pg_typeof(COALESCE(t.{key}, NULL)) = \
                     'inet'::regtype THEN format('%s', t.{key}) END] FROM {table} t WHERE t.{key} = $1 LIMIT 1"
                )
            }
            RowSource::Query(query) => {
                format!(
                    "SELECT to_jsonb(q.*)::text, 'jsonb', NULL::text[] FROM (\n{}\n) q LIMIT 1",
                    strip_terminator(query)
                )
            }
        })
    }

    /// Builds a query for the key as stored (null for a custom query), followed by the value columns.
    #[cfg(feature = "sqlite")]
    pub(in crate::sql) fn for_sqlite(&self) -> Result<String, InvalidIdentifier> {
        Ok(match &self.source {
            RowSource::Table { table, key, value } => {
                // SQLite treats an unknown quoted name as a string literal, unless it is qualified with its table.
                let value = value.as_deref().map_or(Ok("*".to_owned()), quote_identifier)?;
                let table = quote_identifier(table)?;
                let key = quote_identifier(key)?;
                let is_key = sqlite_key_condition(&format!("t.{key}"), "?1");

                format!("SELECT CAST(t.{key} AS text), t.{value} FROM {table} t WHERE {is_key} LIMIT 1")
            }
            RowSource::Query(query) => format!("SELECT NULL, * FROM (\n{}\n) LIMIT 1", strip_terminator(query)),
        })
    }
}

/// Strips the trailing semicolon, which is not allowed in a subquery.
fn strip_terminator(query: &str) -> &str {
    query.trim().trim_end_matches(';').trim_end()
}

/// Validates and quotes each part of an identifier. Unquoted parts are lowercased.
fn quote_identifier(text: &str) -> Result<String, InvalidIdentifier> {
    quote_folded(text, str::to_lowercase)
}

/// The length of the quoted name at the start of `text`, with its quotes. Inside it, a quote is written twice.
fn quoted_len(text: &str) -> Option<usize> {
    let mut len = 0;
    while let Some(rest) = text[len..].strip_prefix('"') {
        len += 2 + rest.find('"')?;
    }

    (len > 2).then_some(len)
}

fn quote_folded(text: &str, fold: fn(&str) -> String) -> Result<String, InvalidIdentifier> {
    let invalid = || InvalidIdentifier(text.to_owned());
    let mut parts = Vec::new();
    let mut rest = text.trim();

    loop {
        let end = match rest.strip_prefix('"') {
            Some(_) => quoted_len(rest).ok_or_else(invalid)?,
            None => rest.find('.').unwrap_or(rest.len()),
        };

        let part = &rest[..end];
        let is_simple = |part: &str| {
            !part.is_empty()
                && !part.starts_with(|c: char| c.is_ascii_digit())
                && part.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '$')
        };

        match part.strip_prefix('"') {
            Some(_) => parts.push(part.to_owned()),
            None if is_simple(part) => parts.push(format!("\"{}\"", fold(part))),
            None => return Err(invalid()),
        }

        rest = match rest[end..].strip_prefix('.') {
            Some(tail) => tail,
            None if end == rest.len() => return Ok(parts.join(".")),
            None => return Err(invalid()),
        };
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_follow_sql_rules_and_cannot_end_a_statement() {
        for (text, expected) in [
            ("users", r#""users""#),
            ("Shop.Order", r#""shop"."order""#),
            (r#"shop."Order Lines""#, r#""shop"."Order Lines""#),
            ("größe_1", r#""größe_1""#),
            (r#""5"" disks".a"#, r#""5"" disks"."a""#),
        ] {
            assert_eq!(quote_identifier(text).unwrap(), expected);
        }

        for text in
            ["", "a b", "1st", "a;drop", r#"a"b"#, r#""a"#, r#""""#, "a.", ".a", r#""a"b"#, "a--", "a\"; drop table x"]
        {
            assert!(quote_identifier(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_query_may_end_with_a_semicolon() {
        let rows = Rows::of_query("select name from users where id = $1; \n");
        assert_eq!(
            rows.for_sqlite().unwrap(),
            "SELECT NULL, * FROM (\nselect name from users where id = $1\n) LIMIT 1"
        );
        assert!(rows.for_postgres().unwrap().contains("to_jsonb(q.*)"));
    }
}
