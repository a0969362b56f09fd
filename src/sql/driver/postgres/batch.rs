//! The transaction that writes a batch of rows.
//!
//! The server never waits for the node while the transaction holds a lock, so a frozen node blocks nobody. The node
//! first sends the rows as settings that are local to the transaction, which locks nothing. One further message then
//! checks the fence, writes the rows and commits. Timeouts alone would not do: none of them applies while the server
//! waits for the rest of a statement's parameters.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::errors::{describe_error, failed};
use super::session::{LIMIT_BLOCKED_SEND, query};
use crate::cache::WriteError;
use crate::sql::model::statements::{self, RowStatements};
use crate::sql::model::{ColumnValue, RowChange, StoreFence};
use crate::types::Version;

/// How long a row waits for another transaction's lock. The rest of the batch waits with it.
const ROW_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
/// How far one key may advance its column's sequence. Without a limit, a single large key could exhaust it.
const SEQUENCE_STEPS_MAX: u32 = 100_000;
/// The SQLSTATE with which the block reports a fencing token that is not current.
const FENCED: &str = "NR001";
/// The hint of a row's error is this text followed by the row's index.
const ROW_HINT: &str = "nats-ring batch row ";

/// Every setting is local to the transaction, so that none reaches another client of a connection pooler.
const BEGIN: &str =
    "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '15s'; SET LOCAL client_min_messages = error";

/// Why a transaction did not commit.
pub(super) enum TransactionError {
    Failed(WriteError),
    /// The fencing token is not current.
    Fenced,
    /// A serialisation failure or deadlock, after which the transaction can be retried.
    Conflict(String),
    /// The row at index `number` violates a unique or exclusion constraint.
    Duplicate {
        number: usize,
        reason: String,
    },
}

impl From<tokio_postgres::Error> for TransactionError {
    /// A row's error is permanent, unless the row only has to wait, or the cause is the connection, the server or the
    /// statement. A missing privilege counts as permanent.
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(db_error) = error.as_db_error() else { return Self::Failed(failed(&error)) };

        let number = db_error.hint().and_then(|hint| hint.strip_prefix(ROW_HINT)?.parse::<usize>().ok());
        let code = db_error.code();
        let reason = describe_error(&error);

        // SQLSTATE classes: connection, transaction state, rollback, syntax or access rule, resources, object state,
        // operator intervention, system error, internal error.
        let is_transient =
            ["08", "25", "40", "42", "53", "55", "57", "58", "XX"].iter().any(|class| code.code().starts_with(class));

        // A `statement_timeout` can end the wait for a lock before `ROW_LOCK_TIMEOUT` does.
        let is_blocked = [SqlState::LOCK_NOT_AVAILABLE, SqlState::QUERY_CANCELED].contains(code);
        match number {
            _ if [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED].contains(code) => {
                Self::Conflict(reason)
            }
            None if code.code() == FENCED => Self::Fenced,
            Some(number) if is_blocked => Self::Failed(WriteError::Busy { number, reason }),
            // The referenced row may not have been written yet.
            Some(number) if *code == SqlState::FOREIGN_KEY_VIOLATION => {
                Self::Failed(WriteError::NotYet { number, reason })
            }
            Some(number) if [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION].contains(code) => {
                Self::Duplicate { number, reason }
            }
            Some(number) if !is_transient || *code == SqlState::INSUFFICIENT_PRIVILEGE => {
                Self::Failed(WriteError::Refused { number, reason })
            }
            _ => Self::Failed(failed(&error)),
        }
    }
}

/// One attempt at the transaction of `Postgres::write`. After an error, the caller must roll back.
pub(super) async fn try_write(
    client: &Client,
    fence: &StoreFence<'_>,
    statements: &RowStatements,
    is_json_configured: bool,
    rows: &[RowChange],
    last_version: Version,
) -> Result<(), TransactionError> {
    let columns = Columns::read(client, statements, is_json_configured).await?;
    let mut values = Vec::with_capacity(rows.len());
    for (number, row) in rows.iter().enumerate() {
        let rejected = |reason| TransactionError::Failed(WriteError::Refused { number, reason });
        values.push(match row.value.clone() {
            Some(value) => columns.encode(value).map_err(rejected)?.map(|bytes| BASE64_STANDARD.encode(bytes)),
            None => Some("delete".to_owned()),
        });
    }

    let keys = array(rows.iter().map(|row| Some(BASE64_STANDARD.encode(&row.key))));
    let guards = array(fence.guards(last_version).into_iter().map(|(statement, parameters)| {
        Some(substitute(statement, &parameters.iter().map(|text| literal(text)).collect::<Vec<_>>()))
    }));

    let send_rows = format!(
        "SELECT set_config('nats_ring.guards', $1, true) IS NULL, set_config('nats_ring.keys', $2, true) IS NULL, \
         set_config('nats_ring.values', $3, true) IS NULL, {LIMIT_BLOCKED_SEND}"
    );

    client.batch_execute(BEGIN).await?;
    query(client, &send_rows, &[&guards, &keys, &array(values.into_iter())]).await?;
    client.batch_execute(&format!("DO {}; COMMIT", literal(&block(fence, statements, &columns)))).await?;

    Ok(())
}

/// Statements that write nothing, but fail if no batch could be written, for example because the key column is not
/// unique or a privilege is missing.
pub(super) fn check(RowStatements { table, key, value, .. }: &RowStatements) -> String {
    format!(
        "EXPLAIN INSERT INTO {table} AS t ({key}, {value}) OVERRIDING SYSTEM VALUE SELECT s.{key}, s.{value} \
         FROM {table} s ON CONFLICT ({key}) DO UPDATE SET {value} = excluded.{value}; \
         EXPLAIN INSERT INTO nats_ring_turns SELECT * FROM nats_ring_turns; \
         EXPLAIN UPDATE nats_ring_turns SET epoch = epoch; \
         EXPLAIN DELETE FROM nats_ring_refused WHERE key = ''"
    )
}

/// The types of the key and value columns. For a domain, this is the underlying type.
struct Columns {
    key_type: String,
    value_type: String,
    is_json_configured: bool,
}

impl Columns {
    async fn read(
        client: &Client,
        RowStatements { table, key, value, .. }: &RowStatements,
        is_json_configured: bool,
    ) -> Result<Self, tokio_postgres::Error> {
        // `COALESCE` with an untyped null converts a domain to its underlying type.
        let type_of =
            |column| format!("format_type(pg_typeof(COALESCE((SELECT t.{column} FROM {table} t LIMIT 0), NULL)), -1)");
        let row = client.query_typed_one(&format!("SELECT {}, {}", type_of(key), type_of(value)), &[]).await?;
        Ok(Self { key_type: row.try_get(0)?, value_type: row.try_get(1)?, is_json_configured })
    }

    /// Encodes a value as bytes for `bytea`, and otherwise in the server's text format. `None` is SQL's `NULL`, which
    /// stands for JSON `null` in a column that does not hold JSON text.
    fn encode(&self, value: ColumnValue) -> Result<Option<Vec<u8>>, String> {
        let holds_json = match self.value_type.as_str() {
            "json" | "jsonb" => true,
            "text" | "character varying" => self.is_json_configured,
            _ => false,
        };

        Ok(Some(match value {
            ColumnValue::Json(json) if !holds_json && json.trim() == "null" => return Ok(None),
            value if self.value_type == "bytea" => value.into_bytes(),
            value if holds_json || self.is_json_configured => value.into_json()?.into_bytes(),
            value => value.into_text()?.into_bytes(),
        }))
    }
}

/// Fills in `write_batch.sql`. The text is the same for every batch of a store, and holds no keys or values, because
/// the server logs it after an error.
fn block(fence: &StoreFence<'_>, RowStatements { table, key, value, .. }: &RowStatements, columns: &Columns) -> String {
    let fill = |name: &str| match name {
        "table" => table.clone(),
        "key" => key.clone(),
        "value" => value.clone(),
        "table_literal" => literal(table),
        "key_literal" => literal(&key[1..key.len() - 1].replace("\"\"", "\"")),
        "key_type" => columns.key_type.clone(),
        "value_type" => columns.value_type.clone(),
        "decoded_value" if columns.value_type == "bytea" => "bytes".to_owned(),
        "decoded_value" => "convert_from(bytes, 'UTF8')".to_owned(),
        "this_row" => format!("{table} t WHERE t.{key} = nats_ring_batch.key"),
        "has_value" => format!("CAST(t.{value} AS text) IS NOT DISTINCT FROM CAST(nats_ring_row.value AS text)"),
        "explain_update" => literal(&format!("EXPLAIN UPDATE {table} t SET {value} = t.{value} WHERE false")),
        "delete_rejected" => substitute(
            statements::DELETE_REJECTED,
            &[literal(fence.store), format!("({} || nats_ring_batch.key_text)", literal(fence.prefix))],
        ),
        "fenced" => FENCED.to_owned(),
        "row_hint" => ROW_HINT.to_owned(),
        "lock_timeout_ms" => ROW_LOCK_TIMEOUT.as_millis().to_string(),
        "sequence_steps_max" => SEQUENCE_STEPS_MAX.to_string(),
        unknown => format!("{{{unknown}}}"),
    };

    let mut block = String::new();
    for line in include_str!("write_batch.sql").lines().map(str::trim).filter(|line| !line.starts_with("--")) {
        // One pass, because the names that are filled in may contain braces themselves.
        for (index, part) in line.split(['{', '}']).enumerate() {
            block.push_str(&if index % 2 == 0 { part.to_owned() } else { fill(part) });
        }

        block.push('\n');
    }

    block
}

/// Replaces `$1`, `$2` and so on with expressions.
fn substitute(statement: &str, expressions: &[String]) -> String {
    // One pass, because an expression may contain a `$` itself.
    let mut parts = statement.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
        let expression = number.parse::<usize>().ok().and_then(|number| expressions.get(number.checked_sub(1)?));
        text.push_str(expression.map_or("$", String::as_str));
        text.push_str(rest);
    }

    text
}

/// Quotes text for a statement, whatever the value of `standard_conforming_strings`.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// The text form of an array.
fn array(elements: impl Iterator<Item = Option<String>>) -> String {
    let quote = |text: String| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let quoted: Vec<String> = elements.map(|element| element.map_or_else(|| "NULL".to_owned(), quote)).collect();
    format!("{{{}}}", quoted.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substituted_text_cannot_end_its_literal_or_name_a_parameter() {
        let expressions = [literal("$2 ' \\"), literal("b")];
        assert_eq!(substitute("a = $1 AND b = $2", &expressions), r"a = E'$2 '' \\' AND b = E'b'");
    }
}
