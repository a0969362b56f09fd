//! Backing databases configured through settings alone, against a real PostgreSQL server (queried with `psql`) or
//! SQLite.
#![allow(clippy::unwrap_used)]

use std::process::{Command, Output};
use std::time::Duration;

use hyper::Method;
use nats_ring::cache::{WriteError, WriteFence, Writer};
use nats_ring::sql::{Database, Rows};
use nats_ring::types::{Epoch, PartitionId};
use uuid::Uuid;

use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::postgres::PostgresServer;

const READY: Duration = Duration::from_secs(30);
const STORES: &str = r#"
[[store]]
url = "URL"
prefix = "user:"
table = "Users"
key = "id"
notify = "changed"

[[store]]
url = "${DATABASE}"
prefix = "note:"
table = "notes"
key = "id"
value = "body"
mode = "write-through"

[[store]]
url = "URL"
prefix = "cart:"
table = "carts"
key = "id"
value = "items"
mode = "write-behind"
write-delay = "100ms"
"#;
const TABLES: &str = "
create table users(id bigint primary key, name text, about jsonb);
insert into users select n, 'user ' || n, jsonb_build_object('n', n) from generate_series(1, 500) n;
create table notes(id int primary key, body text, check (length(body) < 10));
create table carts(id uuid primary key, items jsonb not null);
create function tell() returns trigger language plpgsql as
    $$ begin perform pg_notify('changed', 'user:' || coalesce(new.id, old.id)); return null; end $$;
create trigger tell after insert or update or delete on users for each row
    when (current_setting('application_name') <> 'nats-ring') execute function tell();";

struct PostgresRing {
    database: PostgresServer,
    cluster: Cluster,
    folder: tempfile::TempDir,
    settings: String,
}

impl PostgresRing {
    async fn start() -> Self {
        let database = PostgresServer::start();
        database.query(TABLES);

        let folder = tempfile::tempdir().unwrap();
        let settings = database.settings(folder.path(), STORES);
        let cluster = Cluster::start().with_server_killed_first();
        let mut ring = Self { database, cluster, folder, settings };

        for name in ["node-1", "node-2"] {
            ring.spawn(name);
        }

        for node in &ring.cluster.nodes {
            node.wait_ready(READY).await;
            node.wait_log("cache misses are loaded from this database", READY).await;
        }

        ring
    }

    fn program(&self) -> Command {
        let mut command = Command::new(PROGRAM);
        command.env("DATABASE", self.database.url()).current_dir(self.folder.path());
        command
    }

    fn spawn(&mut self, name: &str) {
        let mut command = self.program();
        command.args([
            "--node",
            name,
            "--nats",
            &self.cluster.server.url(),
            "--http",
            ":0",
            "--config",
            &self.settings,
        ]);
        self.cluster.spawn_command(name, command);
    }

    /// Runs the CLI with the nodes' settings.
    fn cli(&self, arguments: &[&str]) -> Output {
        let mut command = self.program();
        command.env("NATS_RING_CONFIG", &self.settings).env("NATS_RING_NATS", self.cluster.server.url());
        command.args(arguments).output().unwrap()
    }

    fn says(&self, arguments: &[&str]) -> String {
        let Output { status, stdout, stderr } = self.cli(arguments);
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        assert!(status.success(), "{arguments:?}: {}{}", text(&stdout), text(&stderr));

        text(&stdout).trim_end().to_owned()
    }

    async fn asked(&self, method: Method, node: usize, path: &str, body: Option<&str>) -> Answer {
        let url = self.cluster.nodes[node].url(path).await;
        self.cluster.http.request(method, &url, body.map(|body| body.to_owned().into())).await.unwrap()
    }

    async fn get(&self, node: usize, key: &str) -> (u16, String) {
        let answer = self.asked(Method::GET, node, &format!("/v1/keys/{key}"), None).await;
        (answer.status, answer.text())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_loaded_and_invalidated_on_notify_and_invalid_keys_miss() {
    let ring = PostgresRing::start().await;
    for node in [0, 1] {
        let (status, row) = ring.get(node, "user:7").await;
        let row: serde_json::Value = serde_json::from_str(&row).unwrap();
        assert_eq!((status, row), (200, serde_json::json!({ "id": 7, "name": "user 7", "about": { "n": 7 } })));
        assert_eq!(ring.get(node, "user:seven").await.0, 404);
        assert_eq!(ring.get(node, "user:99999999999999999999").await.0, 404);
    }

    ring.database.query("update users set name = 'Ada' where id = 7");
    eventually(READY, "the change is seen", || async {
        let (_, row) = ring.get(1, "user:7").await;
        if row.contains("Ada") { Ok(()) } else { Err(row) }
    })
    .await;

    let warmed = ring.says(&["store", "warm", "--prefix", "user:", "--query", "select id from users where id > 100"]);
    assert!(warmed.contains("400 of 400 keys are in the cache"), "{warmed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_through_and_write_behind_work_and_rejected_writes_can_be_retried() {
    let ring = PostgresRing::start().await;
    assert_eq!(ring.says(&["set", "note:1", "short"]).split(" at ").next().unwrap(), "stored 'note:1'");
    assert_eq!(ring.database.query("select * from notes"), "1|short");
    let refused = ring.cli(&["set", "note:1", "much too long"]);
    let why = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && why.contains("notes_body_check") && why.contains("write_refused"), "{why}");
    assert_eq!(ring.says(&["get", "note:1"]), "short");
    assert!(ring.says(&["store", "refused"]).contains("much too long"));
    ring.database.query("alter table notes drop constraint notes_body_check");
    assert!(ring.says(&["store", "retry"]).contains("1 written, 0 failed again"));
    assert_eq!(ring.database.query("select * from notes"), "1|much too long");
    assert!(ring.says(&["store", "refused"]).contains("no rejected writes"));
    ring.says(&["delete", "note:1"]);
    assert_eq!(ring.database.query("select count(*) from notes"), "0");

    // The integer column reads `07` as 7, but that row belongs to a different cache key.
    ring.says(&["set", "note:7", "seven"]);
    assert!(!ring.cli(&["set", "note:07", "other"]).status.success());
    assert_eq!(ring.database.query("select * from notes"), "7|seven");
    // A deferred constraint violation is attributed to its own row and does not block other writes.
    ring.database.query("alter table notes add unique (body) deferrable initially deferred");
    let refused = ring.cli(&["set", "note:8", "seven"]);
    assert!(String::from_utf8(refused.stderr).unwrap().contains("write_refused"));
    ring.says(&["set", "note:9", "nine"]);

    let cart = "cart:6f1c2d7e-0000-4000-8000-000000000001";
    for (node, item) in [(0, r#"["apples"]"#), (1, r#"["pears"]"#)] {
        let answer = ring.asked(Method::POST, node, &format!("/v1/keys/{cart}/append"), Some(item)).await;
        assert!(answer.status < 300, "{}", answer.text());
    }
    eventually(READY, "the cart is in its table", || async {
        let there = ring.database.query("select items from carts");
        if there == r#"["apples", "pears"]"# { Ok(()) } else { Err(there) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_node_flushes_pending_writes_and_a_new_ring_must_adopt_the_table() {
    let mut ring = PostgresRing::start().await;
    let text = std::fs::read_to_string(&ring.settings).unwrap().replace("\"100ms\"", "\"60s\"");
    std::fs::write(&ring.settings, text).unwrap();
    ring.cluster.nodes.clear();
    ring.cluster.server = NatsServer::start();
    ring.spawn("node-1");
    ring.cluster.nodes[0].wait_ready(READY).await;
    let cart = "cart:6f1c2d7e-0000-4000-8000-000000000002";
    ring.says(&["set", cart, r#"["figs"]"#]);
    assert_eq!(ring.database.query("select count(*) from carts"), "0");
    ring.cluster.nodes[0].drain(READY).await;
    assert_eq!(ring.database.query("select items from carts"), r#"["figs"]"#);

    // A new NATS server means a new ring, which uses the same table.
    ring.cluster.server = NatsServer::start();
    ring.spawn("node-1");
    ring.cluster.nodes[0].wait_ready(READY).await;
    ring.says(&["set", cart, "[]"]);
    ring.cluster.nodes[0].sigterm();
    assert_eq!(ring.cluster.nodes[0].wait_exit(READY).await, Some(8), "what was set is lost");
    assert_eq!(ring.database.query("select items from carts"), r#"["figs"]"#, "it is another ring's");
    let log = ring.cluster.nodes[0].log();
    assert!(log.contains("store adopt") && log.contains("1 writes are lost"), "{log}");
    ring.spawn("node-1");
    ring.cluster.nodes[0].wait_ready(READY).await;
    assert!(ring.says(&["store", "adopt"]).contains("adopted by ring '"));
    ring.says(&["set", cart, "[]"]);
    ring.cluster.nodes[0].drain(READY).await;
    assert_eq!(ring.database.query("select items from carts"), "[]");
}

/// Every node replicates the others' partitions, but none stays to take them over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_stopping_simultaneously_flush_pending_writes() {
    let mut ring = PostgresRing::start().await;
    let text = std::fs::read_to_string(&ring.settings).unwrap().replace("\"100ms\"", "\"60s\"");
    std::fs::write(&ring.settings, text).unwrap();
    ring.cluster.nodes.clear();
    ring.cluster.server = NatsServer::start();

    for name in ["node-1", "node-2", "node-3"] {
        ring.spawn(name);
    }

    ring.cluster.wait_ready(READY).await;

    for number in 10..30 {
        ring.says(&["set", &format!("cart:6f1c2d7e-0000-4000-8000-0000000000{number}"), "[]"]);
    }

    assert_eq!(ring.database.query("select count(*) from carts"), "0");
    ring.cluster.nodes.iter().for_each(NodeProcess::sigterm);

    for node in &ring.cluster.nodes {
        assert_eq!(node.wait_exit(READY).await, Some(0), "{}", node.log());
    }

    assert_eq!(ring.database.query("select count(*) from carts"), "20");
}

/// Such a node would neither load its partitions from the database nor write them to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mismatched_database_settings_are_logged_on_both_nodes() {
    let mut ring = PostgresRing::start().await;
    let third = NodeProcess::spawn("node-3", &ring.cluster.server.url(), &[]);
    third.wait_log("different database settings", READY).await;

    let line = ring.cluster.nodes[0].wait_log("different database settings", READY).await;
    assert!(line.contains("other=node-3"), "{line}");

    let log = ring.cluster.nodes.remove(0).log();
    assert!(!log.contains("other=node-2"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_store_settings_are_rejected_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ring.toml");
    for (store, says) in [
        ("url = \"mysql://db/shop\"\ntable = \"t\"\nkey = \"k\"", "sqlite:FILE"),
        ("url = \"sqlite:shop.db\"\ntable = \"t\"", "set either table and key"),
        ("url = \"sqlite:shop.db\"\ntable = \"t; drop\"\nkey = \"k\"", "not a valid table or column name"),
        ("url = \"sqlite:shop.db\"\ntable = \"t\"\nkey = \"k\"\nmode = \"write-through\"", "the value column"),
        ("url = \"sqlite:shop.db\"\ntable = \"t\"\nkey = \"k\"\ntll = \"5m\"", "tll"),
        ("url = \"${NO_SUCH}\"\ntable = \"t\"\nkey = \"k\"", "environment variable is not set"),
    ] {
        std::fs::write(&file, format!("[store]\n{store}\n")).unwrap();
        let server = NatsServer::start();
        let mut command = Command::new(PROGRAM);

        command.args(["--http", ":0", "--nats", &server.url(), "--config", file.to_str().unwrap()]);
        let output = command.env("NATS_RING_SUPERVISE", "false").output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && text.contains(says), "{store}: {:?} {text}", output.status);
    }
}

const STOCK: &str = "
create table stock(id integer primary key, n integer);
with recursive ids(id) as (select 10 union all select id + 1 from ids where id < 21)
    insert into stock select id, 10 from ids;
create table closed(x);
insert into closed values (1);
create trigger sale before update on stock when exists(select 1 from closed)
    begin select raise(abort, 'sales closed'); end;";

/// Nodes are killed right after the rejections: one of three, then all of them, to restart from disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_sqlite_rejected_is_not_executed_after_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let server = NatsServer::start();
    let http = Http::new();
    let database = rusqlite::Connection::open(folder.path().join("shop.db")).unwrap();

    database.execute_batch(STOCK).unwrap();
    let store = "[store]\nurl = 'sqlite:shop.db'\nprefix = 'stock:'\ntable = 'stock'\nkey = 'id'\nvalue = 'n'\n\
                 mode = 'write-through'";
    std::fs::write(folder.path().join("ring.toml"), store).unwrap();

    let start = |name: &str| {
        let mut command = Command::new(PROGRAM);
        command.current_dir(folder.path()).args(["--node", name, "--nats", &server.url(), "--http", ":0"]);
        command.args(["--config", "ring.toml", "--partitions", "6", "--data-dir", name, "--snapshot-interval", "1m"]);

        NodeProcess::spawn_command(name, command)
    };

    let names = ["node-1", "node-2", "node-3"];
    let mut nodes = names.map(start);
    for killed in [2..3, 0..3] {
        let url = nodes[0].url("").await;
        eventually(READY * 2, "every partition has three replicas", || async {
            let ring = http.get(&format!("{url}/ring")).await?.json();
            let is_whole = |one: &serde_json::Value| one["in_sync"].as_array().is_some_and(|all| all.len() == 3);
            let replicated =
                ring["partitions"].as_array().map_or(0, |all| all.iter().filter(|one| is_whole(one)).count());

            if replicated == 6 { Ok(()) } else { Err(ring.to_string()) }
        })
        .await;

        database.execute_batch("insert into closed values (1)").unwrap();

        for id in 10..22 {
            eventually(READY, "the write is rejected", || async {
                let key = format!("{url}/v1/keys/stock:{id}");
                let text = http.request(Method::PUT, &key, Some("9".to_owned().into())).await?.text();
                if text.contains("write_refused") { Ok(()) } else { Err(text) }
            })
            .await;
        }

        database.execute_batch("delete from closed").unwrap();
        nodes[killed.clone()].iter().for_each(NodeProcess::kill9);
        killed.for_each(|number| nodes[number] = start(names[number]));

        let url = nodes[0].url("").await;
        for id in 10..22 {
            // A read waits for a pending write of its key.
            let read = eventually(READY * 2, "the key is served", || async {
                let answer = http.get(&format!("{url}/v1/keys/stock:{id}")).await?;
                if answer.status == 200 { Ok(answer.text()) } else { Err(answer.text()) }
            });

            assert_eq!(read.await, "10", "stock:{id}");
        }

        let count = |query| database.query_row(query, [], |row| row.get::<_, i64>(0)).unwrap();
        assert_eq!(count("select count(*) from stock where n = 10"), 12);
        assert_eq!(count("select count(*) from nats_ring_refused"), 12);
    }
}

const RETRY_STORES: &str = "
[[store]]
url = 'URL'
prefix = 'file:'
table = 'files'
key = 'id'
value = 'body'
mode = 'write-through'

[[store]]
url = 'URL'
prefix = 'note:'
table = 'Übung'
key = 'id'
value = 'body'
mode = 'write-through'

[[store]]
url = 'URL'
prefix = 'slow:'
table = 'slow'
key = 'id'
value = 'body'
mode = 'write-behind'
write-delay = '60s'";
const PNG: &[u8] = b"\x89PNG\r\n\x1a\n\0\0\xff";

/// Runs `store retry` on the database at `url`. `sql` runs statements there and returns the first column. The tables
/// `files` and `Übung` reject all rows until `allow_all` has run.
async fn check_retry(url: &str, sql: impl Fn(&str) -> String, allow_all: &str) {
    let folder = tempfile::tempdir().unwrap();
    let server = NatsServer::start();
    let http = Http::new();
    let settings = folder.path().join("ring.toml");
    std::fs::write(&settings, RETRY_STORES.replace("URL", url)).unwrap();
    let program = |arguments: &[&str]| {
        let mut command = Command::new(PROGRAM);
        command.args(arguments).args(["--nats", &server.url(), "--config", settings.to_str().unwrap()]);
        command
    };
    let node = NodeProcess::spawn_command("node-1", program(&["--node", "node-1", "--http", ":0"]));
    node.wait_ready(READY).await;
    let keys = node.url("/v1/keys").await;
    let put = async |key: &str, content_type: &str, value: &'static [u8]| {
        let url = format!("{keys}/{key}");
        let headers = [("content-type", content_type)];
        http.request_with(Method::PUT, &url, &headers, Some(value.into())).await.unwrap().status
    };
    let exact: [(&str, &str, &[u8]); 3] = [
        ("file:1", "image/png", PNG),
        ("note:1", "text/plain", b"\"quoted\""),
        ("note:2", "application/json", b"\"quoted\""),
    ];
    for (key, content_type, value) in exact {
        assert_eq!(put(key, content_type, value).await, 409, "{key}");
    }
    assert_eq!(put("note:4", "text/plain", b"old").await, 409);
    sql(allow_all);
    assert!(put("note:4", "text/plain", b"new").await < 300);
    // Records as release 0.2 writes them. Two of their keys have later changes that stay pending and are not cached.
    for id in 1..=3 {
        sql(&format!("insert into nats_ring_refused values ('slow slow:', 'slow:{id}', '1.1', 'old', 'no', 'then')"));
    }
    assert!(put("slow:1", "text/plain", b"new").await < 300);
    assert!(http.request(Method::POST, &format!("{keys}/slow:1/evict"), None).await.unwrap().status < 300);
    http.delete(&format!("{keys}/slow:2")).await.unwrap();

    let output = program(&["store", "retry", "--json"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report, serde_json::json!({ "written": 6, "failed": 0, "superseded": 0, "failures": [] }));
    for (key, content_type, value) in exact {
        let answer = http.get(&format!("{keys}/{key}")).await.unwrap();
        assert_eq!((answer.headers["content-type"].to_str().unwrap(), &answer.body[..]), (content_type, value));
    }
    for (key, value) in [("note:4", "new"), ("slow:1", "new"), ("slow:3", "old")] {
        assert_eq!(http.get(&format!("{keys}/{key}")).await.unwrap().text(), value, "{key}");
    }
    assert_eq!(http.get(&format!("{keys}/slow:2")).await.unwrap().status, 404);
    http.request(Method::POST, &format!("{keys}/file:1/evict"), None).await.unwrap();
    assert_eq!(http.get(&format!("{keys}/file:1")).await.unwrap().body, PNG);

    let adopted = program(&["store", "adopt", "--json", "--prefix", "file:"]).output().unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&adopted.stdout).unwrap()["partitions"], 0);
    node.drain(READY).await;
    assert_eq!(sql("select body from Übung order by id"), "\"quoted\"\nquoted\nnew");
    assert_eq!(sql("select id || body from slow order by id"), "1new\n3old");
    assert_eq!(sql("select key from nats_ring_refused"), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_on_sqlite_is_exact_and_keeps_later_writes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let database = rusqlite::Connection::open(&path).unwrap();

    let tables = "
        create table files(id integer primary key, body blob);
        create table Übung(id integer primary key, body text);
        create table slow(id integer primary key, body text);
        create table closed(x);
        insert into closed values (1);
        create trigger a before insert on files when exists(select 1 from closed) begin select raise(abort, 'no'); end;
        create trigger b before insert on Übung when exists(select 1 from closed)
            begin select raise(abort, 'no'); end;";

    database.execute_batch(tables).unwrap();
    let sql = |sql: &str| {
        let mut statement = database.prepare(sql).unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().collect::<Result<Vec<String>, _>>().unwrap().join("\n")
    };

    check_retry(&format!("sqlite:{}", path.display()), sql, "delete from closed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_on_postgres_is_exact_and_keeps_later_writes() {
    let database = PostgresServer::start();
    database.query(
        "create table files(id int primary key, body bytea, constraint closed check (false));
         create table Übung(id int primary key, body text, constraint closed check (false));
         create table slow(id int primary key, body text)",
    );

    let allow_all = "alter table files drop constraint closed; alter table Übung drop constraint closed";
    check_retry(&database.url(), |sql| database.query(sql), allow_all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_ring_is_refused_by_postgres_however_it_spells_the_table() {
    let server = PostgresServer::start();
    server.query("create schema other; create table n(k text primary key, v text); create table other.n(like n)");

    let database = Database::open(&server.url(), 1).await.unwrap();
    let writer = |table: &str| database.write(&Rows::of_table(table, "k").value("v")).unwrap();
    let fence = |ring| WriteFence { ring: Uuid::from_u128(ring), partition: PartitionId::new(0), epoch: Epoch::new(1) };

    writer("n").begin(fence(1)).await.unwrap();

    for table in ["n", "N", "public.n", "\"public\".\"n\""] {
        assert!(matches!(writer(table).begin(fence(2)).await, Err(WriteError::Foreign(_))), "{table}");
    }

    writer("other.n").begin(fence(2)).await.unwrap();
    assert_eq!(writer("public.n").adopt(fence(2).ring).await.unwrap(), 1);

    writer("public.n").begin(fence(2)).await.unwrap();
    assert!(matches!(writer("n").begin(fence(1)).await, Err(WriteError::Foreign(_))));
}
