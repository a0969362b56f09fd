//! The tables of a store, and its pending writes in a data directory.

use rusqlite::Connection;
use serde_json::json;

use super::fixture::{LIMIT, StoredRing};
use crate::common::eventually::eventually;

const NOTES: &str = "select id || ': ' || body from note order by id";
/// Whose progress the table holds for partition 0, to which the release has written and the pending deletion belongs.
const PROGRESS_OWNERS: &str =
    "select concat_ws(' ', store, part, table_name, ring) from nats_ring_turns where part = 0";

fn rows(ring: &StoredRing, query: &str) -> rusqlite::Result<Vec<String>> {
    let connection = Connection::open(ring.path("notes.db"))?;
    let mut statement = connection.prepare(query)?;

    statement.query_map([], |row| row.get(0))?.collect()
}

pub async fn pending_writes_reach_the_table_and_rejected_ones_stay_listed(commit: &str) {
    let ring = StoredRing::open(commit, "database");
    assert_eq!(rows(&ring, NOTES).unwrap(), ["1: changed by another program", "2: deleted in the log"]);

    let progress_owners = rows(&ring, PROGRESS_OWNERS).unwrap();
    assert!(!progress_owners.is_empty());

    let _node =
        ring.start("node-1", "--partitions 2 --config store.toml --data-dir node-1 --snapshot-interval 1h").await;

    let expected = [
        "1: changed by another program",
        "4: pending in a snapshot",
        "5: pending in the log",
        "6: replaced in the log",
    ];

    eventually(LIMIT, "the pending writes are in the table", || async {
        let rows = rows(&ring, NOTES).map_err(|error| error.to_string())?;
        if rows == expected { Ok(()) } else { Err(format!("{rows:?}")) }
    })
    .await;

    // The node has continued the release's row, and has not added one of its own.
    assert_eq!(rows(&ring, PROGRESS_OWNERS).unwrap(), progress_owners);

    let rejected = ring.run_json("store refused --config store.toml").await;
    let rejected = Vec::from_iter(rejected.iter().map(|write| json!([write["key"], write["value"]])));
    assert_eq!(rejected, [json!(["note:3", "forbidden"])]);

    ring.assert_all_files_used("node-1");
}
