//! SQL for writing rows and fencing former owners. Both databases use it, except where `sqlite` has its own form.
//! Parameters are written `$1`, `$2`, and so on.
//!
//! A *fence* is the stored form of an owner's fencing token: the ring and epoch that may currently write a partition.
//! The fences are kept in the table `nats_ring_turns`. A *store* is one backing store, named by its table and key
//! prefix.

/// One row per store and partition: the current fence (`ring`, `epoch`), and the version up to which all writes are
/// stored (`written_epoch`, `written_sequence`).
pub(in crate::sql) const CREATE_FENCES_TABLE: &str = "\
    CREATE TABLE IF NOT EXISTS nats_ring_turns (store text NOT NULL, part integer NOT NULL, table_name text NOT \
    NULL, ring text NOT NULL, epoch bigint NOT NULL, written_epoch bigint NOT NULL, written_sequence bigint NOT \
    NULL, PRIMARY KEY (store, part))";
/// Writes that the database rejected.
pub(in crate::sql) const CREATE_REJECTED_TABLE: &str = "\
    CREATE TABLE IF NOT EXISTS nats_ring_refused (store text NOT NULL, key text NOT NULL, version text NOT NULL, \
    value text, reason text NOT NULL, refused_at text NOT NULL, PRIMARY KEY (store, key))";

/// Defines the statements that differ between the databases. `$is_table` expands to a condition that holds if the
/// column `table_name` and a parameter are spellings of the same table. `$share_lock` ends a locking subquery.
macro_rules! dialect_statements {
    ($is_table:ident, $share_lock:literal) => {
        /// Raises a partition's fence to the caller's epoch, and returns the version up to which writes are stored.
        /// Returns no row if a later epoch is stored or another ring writes to the table. Parameters: store, partition,
        /// ring, epoch, table.
        pub(in crate::sql) const RAISE_FENCE: &str = concat!(
            "INSERT INTO nats_ring_turns (store, part, ring, epoch, table_name, written_epoch, written_sequence) \
             SELECT $1, CAST($2 AS integer), $3, CAST($4 AS bigint), CAST($5 AS text), 0, 0 \
             WHERE NOT EXISTS (SELECT 1 FROM nats_ring_turns WHERE ring <> $3 AND ",
            $is_table!("$5"),
            ") ON CONFLICT (store, part) DO UPDATE SET epoch = excluded.epoch \
             WHERE nats_ring_turns.ring = excluded.ring AND nats_ring_turns.epoch <= excluded.epoch \
             RETURNING CAST(written_epoch AS text), CAST(written_sequence AS text)"
        );
        /// Finds another ring that writes to the table. Parameters: table, ring.
        pub(in crate::sql) const FIND_OTHER_RING: &str =
            concat!("SELECT ring FROM nats_ring_turns WHERE ring <> $2 AND ", $is_table!("$1"), " LIMIT 1");
        /// Transfers the fences that other rings hold on a table to this ring, and resets their epochs and versions.
        /// Parameters: table, ring.
        pub(in crate::sql) const ADOPT: &str = concat!(
            "UPDATE nats_ring_turns SET ring = $2, epoch = 0, written_epoch = 0, written_sequence = 0 \
             WHERE ring <> $2 AND ",
            $is_table!("$1")
        );
        /// Records a rejected write, unless the fence is no longer the caller's: a later owner may already have stored
        /// a later write of the key. Parameters: the table's columns in order, then partition, ring and epoch.
        pub(in crate::sql) const RECORD_REJECTED: &str = concat!(
            "INSERT INTO nats_ring_refused (store, key, version, value, reason, refused_at) \
             SELECT $1, $2, $3, $4, $5, $6 WHERE EXISTS (SELECT 1 FROM nats_ring_turns \
             WHERE store = $1 AND part = $7 AND ring = $8 AND epoch = $9",
            $share_lock,
            ") ON CONFLICT (store, key) DO UPDATE SET version = excluded.version, value = excluded.value, \
             reason = excluded.reason, refused_at = excluded.refused_at"
        );
    };
}

// Does not look up the stored names, because that fails for a schema that only another role may use.
#[cfg(feature = "postgres")]
macro_rules! is_postgres_table {
    ($name:literal) => {
        concat!(
            "(table_name = CAST(",
            $name,
            " AS text) OR EXISTS (SELECT 1 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE c.oid = to_regclass(CAST(",
            $name,
            " AS text)) AND (parse_ident(table_name) = CAST(ARRAY[current_database(), n.nspname, c.relname] AS text[]) \
             OR parse_ident(table_name) = CAST(ARRAY[n.nspname, c.relname] AS text[]) \
             OR parse_ident(table_name) = CAST(ARRAY[c.relname] AS text[]) AND pg_table_is_visible(c.oid))))"
        )
    };
}
#[cfg(feature = "postgres")]
dialect_statements!(is_postgres_table, " FOR SHARE");

/// SQLite's forms of the statements that differ from PostgreSQL's.
#[cfg(feature = "sqlite")]
pub(in crate::sql) mod sqlite {
    // SQLite ignores ASCII case even in quotes (character 34), and its only schema is `main`.
    macro_rules! is_sqlite_table {
        ($name:literal) => {
            concat!(
                "replace('.' || lower(replace(trim(table_name), char(34), '')), '.main.', '.') = \
                 replace('.' || lower(replace(trim(",
                $name,
                "), char(34), '')), '.main.', '.')"
            )
        };
    }
    dialect_statements!(is_sqlite_table, "");

    /// Lists the rows that violate a foreign key, in the tables that may have a deferred one.
    pub(in crate::sql) const LIST_DEFERRED_VIOLATIONS: &str = "\
        SELECT s.name, c.rowid, c.fkid FROM sqlite_schema s, pragma_foreign_key_check(s.name) c \
        WHERE s.type = 'table' AND s.sql LIKE '%deferred%'";
}

/// Records the last stored version. Updates no row if the fence is no longer the caller's. Parameters: store,
/// partition, ring, epoch, and the version's epoch and sequence.
pub(in crate::sql) const RECORD_WRITTEN_VERSION: &str = "UPDATE nats_ring_turns SET written_epoch = $5, written_sequence = $6 \
     WHERE store = $1 AND part = $2 AND ring = $3 AND epoch = $4";
/// Waits for the owner's transaction and keeps out its next one, without changing the fence. Updates no row if the
/// fence is another ring's. Parameters: store, partition, ring.
pub(in crate::sql) const LOCK_FENCE: &str =
    "UPDATE nats_ring_turns SET epoch = epoch WHERE store = $1 AND part = $2 AND ring = $3";
/// Deletes the record of a rejected write, unless a later write has deleted or replaced it. Parameters: store, key,
/// version.
pub(in crate::sql) const CLAIM_REJECTED: &str =
    "DELETE FROM nats_ring_refused WHERE store = $1 AND key = $2 AND version = $3";
/// Lists a store's rejected writes, oldest first.
pub(in crate::sql) const LIST_REJECTED: &str =
    "SELECT key, value, reason, refused_at, version FROM nats_ring_refused WHERE store = $1 ORDER BY refused_at";
pub(in crate::sql) const DELETE_REJECTED: &str = "DELETE FROM nats_ring_refused WHERE store = $1 AND key = $2";

/// Statements that write and delete a row. Each of them returns the key as stored, so that the caller notices if the
/// database changed it, for example from `07` to 7.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::sql) struct RowStatements {
    /// For SQLite, which runs `insert` if this matches no row. Parameters, as for `insert`: key, value.
    pub(in crate::sql) update: String,
    pub(in crate::sql) insert: String,
    pub(in crate::sql) delete: String,
    /// Selects no rows, but reveals the type of the value column.
    pub(in crate::sql) probe_type: String,
    /// The quoted names, from which the PostgreSQL driver builds its own statements.
    pub(in crate::sql) table: String,
    pub(in crate::sql) key: String,
    pub(in crate::sql) value: String,
}

/// A condition that compares `column` with a key. It also tries the key as an integer, because SQLite does not convert
/// text for a column that has no declared type.
pub(super) fn sqlite_key_condition(column: &str, parameter: &str) -> String {
    let integer = format!("CAST({parameter} AS integer)");
    format!("{column} IN ({parameter}, CASE WHEN CAST({integer} AS text) = {parameter} THEN {integer} END)")
}

impl RowStatements {
    /// The names must already be quoted.
    pub(super) fn new(table: &str, key: &str, value: &str) -> Self {
        // SQLite treats an unknown quoted name as a string literal, unless it is qualified with its table.
        let is_key = sqlite_key_condition(&format!("{table}.{key}"), "$1");
        Self {
            update: format!("UPDATE {table} SET {value} = $2 WHERE {is_key} RETURNING CAST({key} AS text)"),
            delete: format!("DELETE FROM {table} WHERE {is_key} RETURNING CAST({key} AS text)"),
            insert: format!("INSERT INTO {table} ({key}, {value}) VALUES ($1, $2) RETURNING CAST({key} AS text)"),
            table: table.to_owned(),
            key: key.to_owned(),
            value: value.to_owned(),
            probe_type: format!("SELECT t.{value} FROM {table} t LIMIT 0"),
        }
    }
}
