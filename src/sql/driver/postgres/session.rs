//! Runs statements whose parameters the server converts from text.

use std::error::Error;

use bytes::{BufMut, BytesMut};
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Client, Row, SimpleQueryMessage};

/// An expression that makes the server close the connection if the node stops receiving during this transaction. A
/// server that is blocked in sending keeps its locks and ignores `statement_timeout`. The setting needs PostgreSQL 12.
pub(super) const LIMIT_BLOCKED_SEND: &str = "\
    CASE WHEN current_setting('tcp_user_timeout', true) IS NOT NULL \
    THEN set_config('tcp_user_timeout', '5s', true) END";

/// Runs an unnamed statement with parameters in text format.
pub(super) async fn query(client: &Client, sql: &str, texts: &[&str]) -> Result<Vec<Row>, tokio_postgres::Error> {
    let texts: Vec<AsText<'_>> = texts.iter().map(|text| AsText(text)).collect();
    let parameters: Vec<(&(dyn ToSql + Sync), Type)> = texts.iter().map(|text| (text as _, Type::UNKNOWN)).collect();
    client.query_typed(sql, &parameters).await
}

/// Whether the session rejects writes, as on a standby or a demoted primary.
pub(super) async fn is_read_only(client: &Client) -> Result<bool, tokio_postgres::Error> {
    let response = client.simple_query("SHOW transaction_read_only").await?;
    let says_on =
        |message: &SimpleQueryMessage| matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some("on"));

    Ok(response.iter().any(says_on))
}

/// Identifies the server, unless it is a standby.
pub(super) async fn primary_identity(client: &Client) -> Result<Option<String>, tokio_postgres::Error> {
    let sql = "SELECT extract(epoch FROM pg_postmaster_start_time())::text WHERE NOT pg_is_in_recovery()";
    let rows = query(client, sql, &[]).await?;

    rows.first().map(|row| row.try_get(0)).transpose()
}

/// A parameter of any type, sent in text format for the server to parse.
#[derive(Debug)]
pub(super) struct AsText<'a>(pub(super) &'a str);

impl ToSql for AsText<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.put_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}
