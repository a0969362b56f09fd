//! Which rows of a database are the entries of a cache, and what is asked of SQLite and PostgreSQL to have them.
//!
//! The key is a parameter, never part of the text. Names are written as in SQL.

use super::DatabaseError;
use super::statements::RowStatements;
use crate::cache::ContentType;

/// What a key is looked up in, and what of it becomes the value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rows {
    place: RowSource,
    prefix: String,
    content_type: Option<ContentType>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RowSource {
    Table { table: String, key: String, value: Option<String> },
    Query(String),
}

/// A name that is none.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is not a valid table or column name; as in SQL, use double quotes if it contains characters other than \
     letters, digits and _"
)]
pub struct InvalidRows(String);

impl Rows {
    /// The row of this table whose key this column has, as a JSON object with all its columns.
    pub fn of_table(table: impl Into<String>, key: impl Into<String>) -> Self {
        Self::new(RowSource::Table { table: table.into(), key: key.into(), value: None })
    }

    /// The first row that a query answers, as a JSON object. The key is its parameter, `$1`.
    pub fn of_query(query: impl Into<String>) -> Self {
        Self::new(RowSource::Query(query.into()))
    }

    fn new(place: RowSource) -> Self {
        Self { place, prefix: String::new(), content_type: None }
    }

    /// Of a table, the value is what this column has: JSON where the column is, or has numbers; else text or bytes.
    #[must_use]
    pub fn value(mut self, column: impl Into<String>) -> Self {
        if let RowSource::Table { value, .. } = &mut self.place {
            *value = Some(column.into());
        }
        self
    }

    /// Keys of the cache begin with this, those of the database do not.
    #[must_use]
    pub fn after(self, prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// The values are of this content type, whatever the column's type is.
    #[must_use]
    pub fn typed(self, content_type: ContentType) -> Self {
        Self { content_type: Some(content_type), ..self }
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The table as it was named; of a query there is none.
    pub(super) fn table(&self) -> &str {
        match &self.place {
            RowSource::Table { table, .. } => table,
            RowSource::Query(_) => "",
        }
    }

    /// How its rows are written.
    pub(super) fn for_writing(&self) -> Result<RowStatements, DatabaseError> {
        match &self.place {
            RowSource::Table { table, key, value: Some(value) } => {
                Ok(RowStatements::of(&name(table)?, &name(key)?, &name(value)?))
            }
            _ => Err(DatabaseError::NotWritable),
        }
    }

    pub(super) fn content_type(&self) -> Option<&ContentType> {
        self.content_type.as_ref()
    }

    /// Whether the value is all of a row.
    pub(super) fn is_whole(&self) -> bool {
        !matches!(&self.place, RowSource::Table { value: Some(_), .. })
    }

    /// The value as text, what type it has, and the key as its column has it.
    #[cfg(feature = "postgres")]
    pub(super) fn for_postgres(&self) -> Result<String, InvalidRows> {
        Ok(match &self.place {
            RowSource::Table { table, key, value } => {
                let (table, key) = (name(table)?, name(key)?);
                let value = match value {
                    Some(value) => format!("t.{0}::text, pg_typeof(t.{0})::text", name(value)?),
                    None => "to_jsonb(t)::text, 'jsonb'".to_owned(),
                };
                format!("SELECT {value}, t.{key}::text FROM {table} t WHERE t.{key} = $1 LIMIT 1")
            }
            RowSource::Query(query) => {
                format!("SELECT to_jsonb(q)::text, 'jsonb', NULL::text FROM (\n{}\n) q LIMIT 1", bare(query))
            }
        })
    }

    /// The key as its column has it, where it has one, and the columns as they are.
    #[cfg(feature = "sqlite")]
    pub(super) fn for_sqlite(&self) -> Result<String, InvalidRows> {
        Ok(match &self.place {
            RowSource::Table { table, key, value } => {
                // With its table before it, a name in quotes is never taken for a text.
                let value = value.as_deref().map_or(Ok("*".to_owned()), name)?;
                let (table, key) = (name(table)?, name(key)?);
                format!("SELECT CAST(t.{key} AS text), t.{value} FROM {table} t WHERE t.{key} = ?1 LIMIT 1")
            }
            RowSource::Query(query) => format!("SELECT NULL, * FROM (\n{}\n) LIMIT 1", bare(query)),
        })
    }
}

/// Without the end of the statement, which may not stand within another one.
fn bare(query: &str) -> &str {
    query.trim().trim_end_matches(';').trim_end()
}

/// A name as it stands in SQL: in quotes each part, and in small letters where it had none, as PostgreSQL reads it.
fn name(text: &str) -> Result<String, InvalidRows> {
    let invalid = || InvalidRows(text.to_owned());
    let (mut parts, mut rest) = (Vec::new(), text.trim());
    loop {
        let end = match rest.strip_prefix('"') {
            Some(quoted) => 2 + quoted.find('"').filter(|len| *len > 0).ok_or_else(invalid)?,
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
            None if is_simple(part) => parts.push(format!("\"{}\"", part.to_lowercase())),
            None => return Err(invalid()),
        }
        rest = match rest[end..].strip_prefix('.') {
            Some(more) => more,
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
    fn names_are_read_as_in_sql_and_never_end_a_statement() {
        for (text, expected) in [
            ("users", r#""users""#),
            ("Shop.Order", r#""shop"."order""#),
            (r#"shop."Order Lines""#, r#""shop"."Order Lines""#),
            ("größe_1", r#""größe_1""#),
        ] {
            assert_eq!(name(text).unwrap(), expected);
        }
        for text in
            ["", "a b", "1st", "a;drop", r#"a"b"#, r#""a"#, r#""""#, "a.", ".a", r#""a"b"#, "a--", "a\"; drop table x"]
        {
            assert!(name(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_query_may_end_as_people_end_it() {
        let rows = Rows::of_query("select name from users where id = $1; \n");
        assert_eq!(
            rows.for_sqlite().unwrap(),
            "SELECT NULL, * FROM (\nselect name from users where id = $1\n) LIMIT 1"
        );
        assert!(rows.for_postgres().unwrap().contains("to_jsonb(q)"));
    }
}
