//! Tests of the driver on real database files.
#![allow(clippy::unwrap_used)]

use rusqlite::Connection;

use super::Sqlite;
use crate::cache::{WriteError, WriteFence};
use crate::sql::model::{CheckError, ColumnValue, RowChange, Rows, StoreFence};
use crate::types::{Epoch, PartitionId, Version};

fn database() -> (tempfile::TempDir, Sqlite) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    Connection::open(&path)
        .unwrap()
        .execute_batch(
            "create table product (id integer primary key, name text, price real, about json, photo blob, \"Order\" text);
             insert into product values (7, 'Grüße \"7\"', 12.5, '{\"a\":[1,null]}', x'00ff', 'x'), (8, null, 3, null, null, null);",
        )
        .unwrap();

    (folder, Sqlite::new(path, 1))
}

fn find(sqlite: &Sqlite, rows: &Rows, keys: &[&str]) -> Vec<Option<ColumnValue>> {
    let keys: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
    sqlite.find(&rows.for_sqlite().unwrap(), &keys, rows.is_whole_row()).unwrap()
}

#[test]
fn a_row_loads_as_an_ordered_object_and_a_column_keeps_its_type() {
    let (_folder, sqlite) = database();
    let row = r#"{"id":7,"name":"Grüße \"7\"","price":12.5,"about":{"a":[1,null]},"photo":"AP8=","Order":"x"}"#;
    let whole_row = Rows::of_table("product", "id");
    assert_eq!(find(&sqlite, &whole_row, &["9", "7", "x"]), [None, Some(ColumnValue::Json(row.to_owned())), None]);

    for (column, key, expected) in [
        ("name", "7", ColumnValue::Text("Grüße \"7\"".to_owned())),
        ("price", "7", ColumnValue::Json("12.5".to_owned())),
        ("about", "7", ColumnValue::Json(r#"{"a":[1,null]}"#.to_owned())),
        ("photo", "7", ColumnValue::Bytes(vec![0, 255])),
        ("\"Order\"", "7", ColumnValue::Text("x".to_owned())),
        ("name", "8", ColumnValue::Json("null".to_owned())),
    ] {
        assert_eq!(find(&sqlite, &whole_row.clone().value(column), &[key]), [Some(expected)], "{column}");
    }

    let query = Rows::of_query("select name, price * 2 as twice from product where id = $1;");
    let twice = ColumnValue::Json(r#"{"name":"Grüße \"7\"","twice":25.0}"#.to_owned());
    assert_eq!(find(&sqlite, &query, &["7", "7"]), [Some(twice.clone()), Some(twice)]);
}

#[test]
fn a_missing_file_table_or_column_is_reported_and_not_created() {
    let (folder, sqlite) = database();
    let error_of = |sqlite: &Sqlite, rows: Rows| {
        sqlite.find(&rows.for_sqlite().unwrap(), &["7".to_owned()], rows.is_whole_row()).unwrap_err().to_string()
    };

    assert!(error_of(&sqlite, Rows::of_table("produkt", "id")).contains("produkt"));
    assert!(error_of(&sqlite, Rows::of_table("product", "id").value("nam")).contains("nam"));

    let other = folder.path().join("other.db");
    assert!(error_of(&Sqlite::new(other.clone(), 1), Rows::of_table("product", "id")).contains("other.db"));
    assert!(!other.exists());
}

/// A table that an owner has begun to write.
struct Fixture {
    _folder: tempfile::TempDir,
    other_program: Connection,
    sqlite: Sqlite,
    rows: Rows,
}

fn fence(table: &str, ring: u128, epoch: u64) -> StoreFence<'_> {
    let ring = uuid::Uuid::from_u128(ring);
    let partition = PartitionId::new(0);
    let fence = WriteFence { ring, partition, epoch: Epoch::new(epoch) };

    StoreFence { store: table, table, prefix: "", fence, retried: None }
}

impl Fixture {
    fn new(schema: &str) -> Self {
        Self::with_rows(schema, Rows::of_table("t", "k").value("v"))
    }

    fn with_rows(schema: &str, rows: Rows) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.db");
        let other_program = Connection::open(&path).unwrap();

        other_program.execute_batch(&format!("pragma foreign_keys = off; {schema}")).unwrap();
        let sqlite = Sqlite::new(path, 1);
        sqlite.begin(&fence(rows.table(), 1, 1)).unwrap();

        Self { _folder: folder, other_program, sqlite, rows }
    }

    /// Writes JSON values.
    fn write(&self, rows: &[(&str, Option<&str>)]) -> Result<(), WriteError> {
        self.write_as(&fence(self.rows.table(), 1, 1), rows)
    }

    fn write_as(&self, fence: &StoreFence<'_>, rows: &[(&str, Option<&str>)]) -> Result<(), WriteError> {
        let change = |(key, value): &(&str, Option<&str>)| RowChange { key: (*key).to_owned(), value: value.map(json) };
        let rows: Vec<_> = rows.iter().map(change).collect();
        self.sqlite.write(fence, &self.rows.for_writing().unwrap(), false, &rows, Version::default())
    }

    fn read(&self, key: &str) -> Option<ColumnValue> {
        find(&self.sqlite, &self.rows, &[key]).remove(0)
    }

    /// Records a rejected deletion of the key `a`, as the owner with `epoch`.
    fn reject(&self, version: &str, epoch: u64) {
        let [store, partition, ring, epoch] = fence("t", 1, epoch).parameters().map(Some);
        let [key, version, reason, at] = ["a", version, "no", "now"].map(|text| Some(text.to_owned()));
        self.sqlite.record_rejected(&[store, key, version, None, reason, at, partition, ring, epoch]).unwrap();
    }
}

fn json(text: &str) -> ColumnValue {
    ColumnValue::Json(text.to_owned())
}

#[test]
fn a_table_with_dollar_signs_and_quotes_in_its_names_can_be_written() {
    let rows = Rows::of_table("t$1", "k$").value(r#""a""$2""#);
    let table = Fixture::with_rows(r#"create table "t$1" ("k$" text primary key, "a""$2" int)"#, rows);

    // An insert, an update and a delete.
    for value in [Some("1"), Some("2"), None] {
        table.write(&[("7", value)]).unwrap();
        assert_eq!(table.read("7"), value.map(json));
    }
}

#[test]
fn a_missing_parent_is_attributed_to_its_row_whenever_it_is_checked() {
    for (timing, options) in
        [("", ""), ("deferrable initially deferred", ""), ("deferrable initially deferred", "without rowid")]
    {
        let table = Fixture::new(&format!(
            "create table parent (id integer primary key); insert into parent values (1);
             create table t (k text primary key, v int references parent {timing}) {options};
             insert into t values ('orphan', 9);"
        ));

        for bad in 0..5 {
            let mut rows = ["a", "b", "c", "d", "e"].map(|key| (key, Some("1")));
            rows[bad].1 = Some("2");

            let result = table.write(&rows);
            assert!(matches!(result, Err(WriteError::NotYet { number, .. }) if number == bad), "{bad}: {result:?}");
            assert_eq!(table.read("a"), None);
        }

        table.other_program.execute_batch("insert into parent values (2)").unwrap();
        table.write(&[("a", Some("1")), ("b", Some("2"))]).unwrap();
        assert_eq!(table.read("b"), Some(json("2")));
    }
}

#[test]
fn a_child_whose_parent_follows_in_the_batch_is_not_blamed() {
    let table = Fixture::new("create table t (k int primary key, v int references t deferrable initially deferred)");
    let result = table.write(&[("1", Some("4")), ("2", Some("2")), ("3", Some("9")), ("4", Some("4"))]);
    assert!(matches!(result, Err(WriteError::NotYet { number: 2, .. })), "{result:?}");
}

#[test]
fn a_missing_table_or_column_is_retried_but_a_failing_expression_is_rejected() {
    let table = Fixture::new("create table t (k text primary key, v int check (abs(v) >= 0))");
    for (rename, restore) in [("to u", "u rename to t"), ("v to w", "t rename w to v"), ("k to j", "t rename j to k")] {
        table.write(&[("a", Some("1"))]).unwrap();
        table.other_program.execute_batch(&format!("alter table t rename {rename}")).unwrap();

        // The first attempt has cached statements, and the others have a new connection.
        for value in [Some("2"), Some("2"), None] {
            let result = table.write(&[("a", value)]);
            assert!(matches!(result, Err(WriteError::Failed(_))), "{rename}: {result:?}");
        }

        table.other_program.execute_batch(&format!("alter table {restore}")).unwrap();
    }

    let overflow = table.write(&[("a", Some("-9223372036854775808"))]);
    assert!(matches!(overflow, Err(WriteError::Refused { .. })), "{overflow:?}");
}

#[test]
fn a_row_that_the_table_ignores_is_rejected() {
    let table = Fixture::new("create table t (k text primary key, v int unique on conflict ignore)");
    table.write(&[("a", Some("1")), ("b", Some("2"))]).unwrap();

    for key in ["b", "c"] {
        let result = table.write(&[("x", None), (key, Some("1"))]);
        assert!(matches!(result, Err(WriteError::Refused { number: 1, .. })), "{key}: {result:?}");
    }
}

#[test]
fn values_are_read_as_they_were_written() {
    let table = Fixture::new("create table t (k text primary key, v json)");
    for value in ["12345678901234567890123", "0.12345678901234567890123", "1e999", "1e-999", "7", "0.5", "null"] {
        table.write(&[("a", Some(value))]).unwrap();
        assert_eq!(table.read("a"), Some(json(value)));

        let row = find(&table.sqlite, &Rows::of_table("t", "k"), &["a"]);
        assert_eq!(row, [Some(json(&format!(r#"{{"k":"a","v":{value}}}"#)))]);
    }

    for (schema, value, expected) in [
        ("(k text primary key, v int)", "null", json("null")),
        ("(k text primary key, v text not null)", "null", ColumnValue::Text("null".to_owned())),
        ("(k text primary key, v blob) strict", "[1]", ColumnValue::Bytes(b"[1]".to_vec())),
    ] {
        let table = Fixture::new(&format!("create table t {schema}"));
        table.write(&[("a", Some(value))]).unwrap();
        assert_eq!(table.read("a"), Some(expected), "{schema}");
    }
}

#[test]
fn a_key_column_without_a_type_matches_integers() {
    let table = Fixture::new("create table t (k primary key, v int); insert into t values (7, 1), (0, 1)");
    assert_eq!([table.read("7"), table.read("07"), table.read("x")], [Some(json("1")), None, None]);

    table.write(&[("7", None), ("x", Some("2"))]).unwrap();
    assert_eq!([table.read("7"), table.read("0"), table.read("x")], [None, Some(json("1")), Some(json("2"))]);
}

#[test]
fn a_second_ring_is_refused_however_it_spells_the_table() {
    let table = Fixture::new("create table t (k, v)");
    for name in ["t", "T", "\"t\"", "main.t"] {
        assert!(matches!(table.sqlite.begin(&fence(name, 2, 1)), Err(WriteError::Foreign(_))), "{name}");
    }

    table.sqlite.begin(&fence("other", 2, 1)).unwrap();
    assert_eq!(table.sqlite.adopt("main.t", &uuid::Uuid::from_u128(2).to_string()).unwrap(), 1);
    assert!(matches!(table.write(&[("a", None)]), Err(WriteError::Foreign(_))));
}

#[test]
fn a_retry_does_not_replace_a_write_that_arrived_after_the_listing() {
    let table = Fixture::new("create table t (k text primary key, v int)");
    let retry = |version| {
        table.write_as(&StoreFence { retried: Some(["a", version]), ..fence("t", 1, 0) }, &[("a", Some("1"))])
    };

    for later in [Some("2"), None] {
        table.reject("1.1", 1);
        table.write(&[("a", later)]).unwrap();
        assert!(matches!(retry("1.1"), Err(WriteError::Over)));
        assert_eq!(table.read("a"), later.map(json));
    }

    table.reject("1.2", 1);
    assert!(matches!(retry("1.1"), Err(WriteError::Over)));

    retry("1.2").unwrap();
    assert_eq!(table.read("a"), Some(json("1")));

    // A former owner's rejection may be older than the row.
    table.sqlite.begin(&fence("t", 1, 2)).unwrap();
    table.reject("1.3", 1);
    assert_eq!(table.sqlite.list_rejected("t").unwrap(), []);
}

#[test]
fn a_file_that_is_replaced_by_renaming_is_opened_again() {
    let (folder, sqlite) = database();
    let (other, _) = database();
    let rows = Rows::of_table("product", "id").value("price");
    let replacement = other.path().join("shop.db");
    assert_eq!(find(&sqlite, &rows, &["7"]), [Some(json("12.5"))]);

    Connection::open(&replacement).unwrap().execute_batch("update product set price = 1.5").unwrap();
    std::fs::rename(replacement, folder.path().join("shop.db")).unwrap();
    assert_eq!(find(&sqlite, &rows, &["7"]), [Some(json("1.5"))]);
}

#[test]
fn options_are_not_part_of_the_file_name() {
    let (folder, _) = database();
    for name in ["shop.db?mode=rwc", "shop.db?mode=ro&cache=private"] {
        let sqlite = Sqlite::new(folder.path().join(name), 1);
        assert_eq!(find(&sqlite, &Rows::of_table("product", "id").value("price"), &["7"]), [Some(json("12.5"))]);
    }
}

#[test]
fn a_syntax_error_or_unknown_column_is_a_configuration_error() {
    let (_folder, sqlite) = database();
    for rows in [Rows::of_query("select from where $1"), Rows::of_table("product", "id").value("nam")] {
        assert!(matches!(sqlite.check(&rows.for_sqlite().unwrap()), Err(CheckError::Wrong(_))), "{rows:?}");
    }
}

#[test]
fn a_read_only_file_is_a_configuration_error_for_a_writer() {
    let (folder, sqlite) = database();
    sqlite.check_writes().unwrap();

    let read_only = Sqlite::new(folder.path().join("shop.db?mode=ro"), 1);
    assert!(matches!(read_only.check_writes(), Err(CheckError::Wrong(_))));
}
