//! SQL shared by both databases, for writing rows and fencing former owners. Parameters are written `$1`, `$2`, and so
//! on.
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

/// Raises a partition's fence to the caller's epoch, and returns the version up to which writes are stored. Returns no
/// row if a later epoch is stored or another ring writes to the table. Parameters: store, partition, ring, epoch,
/// table.
pub(in crate::sql) const RAISE_FENCE: &str = "\
    INSERT INTO nats_ring_turns (store, part, ring, epoch, table_name, written_epoch, written_sequence) SELECT \
    $1, CAST($2 AS integer), $3, CAST($4 AS bigint), $5, 0, 0 WHERE NOT EXISTS (SELECT 1 FROM nats_ring_turns \
    WHERE table_name = $5 AND ring <> $3) ON CONFLICT (store, part) DO UPDATE SET epoch = excluded.epoch WHERE \
    nats_ring_turns.ring = excluded.ring AND nats_ring_turns.epoch <= excluded.epoch RETURNING \
    CAST(written_epoch AS text), CAST(written_sequence AS text)";
/// Records the last stored version. Updates no row if the fence is no longer the caller's. Parameters: store,
/// partition, ring, epoch, and the version's epoch and sequence.
pub(in crate::sql) const RECORD_WRITTEN_VERSION: &str = "UPDATE nats_ring_turns SET written_epoch = $5, written_sequence = $6 \
     WHERE store = $1 AND part = $2 AND ring = $3 AND epoch = $4";
/// Finds another ring that writes to the table.
pub(in crate::sql) const FIND_OTHER_RING: &str =
    "SELECT ring FROM nats_ring_turns WHERE table_name = $1 AND ring <> $2 LIMIT 1";
/// Transfers the fences that other rings hold on a table to this ring, and resets their epochs and versions.
/// Parameters: table, ring.
pub(in crate::sql) const ADOPT: &str = "\
    UPDATE nats_ring_turns SET ring = $2, epoch = 0, written_epoch = 0, written_sequence = 0 WHERE table_name = \
    $1 AND ring <> $2";
pub(in crate::sql) const RECORD_REJECTED: &str = "\
    INSERT INTO nats_ring_refused (store, key, version, value, reason, refused_at) VALUES ($1, $2, $3, $4, $5, \
    $6) ON CONFLICT (store, key) DO UPDATE SET version = excluded.version, value = excluded.value, reason = \
    excluded.reason, refused_at = excluded.refused_at";
/// Lists a store's rejected writes, oldest first.
pub(in crate::sql) const LIST_REJECTED: &str =
    "SELECT key, value, reason, refused_at FROM nats_ring_refused WHERE store = $1 ORDER BY refused_at";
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

impl RowStatements {
    /// The names must already be quoted.
    pub(super) fn new(table: &str, key: &str, value: &str) -> Self {
        Self {
            update: format!("UPDATE {table} SET {value} = $2 WHERE {key} = $1 RETURNING CAST({key} AS text)"),
            insert: format!("INSERT INTO {table} ({key}, {value}) VALUES ($1, $2) RETURNING CAST({key} AS text)"),
            table: table.to_owned(),
            key: key.to_owned(),
            value: value.to_owned(),
            delete: format!("DELETE FROM {table} WHERE {key} = $1 RETURNING CAST({key} AS text)"),
            probe_type: format!("SELECT t.{value} FROM {table} t LIMIT 0"),
        }
    }
}
