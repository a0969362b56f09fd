//! Nodes in front of a SQLite file: retries of dependent rows, `NULL`, converted values and lost writes.

use std::process::Command;
use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};

use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);

struct SqliteRing {
    cluster: Cluster,
    database: rusqlite::Connection,
    folder: tempfile::TempDir,
}

impl SqliteRing {
    /// Each store is a table with the columns `id` and `v`, and further settings. Its prefix is the table's name.
    async fn start(node_count: usize, schema: &str, stores: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let database = rusqlite::Connection::open(folder.path().join("shop.db")).unwrap();
        database.execute_batch(&format!("pragma journal_mode = wal; {schema}")).unwrap();

        let store = |(table, settings): &(&str, &str)| {
            format!(
                "[[store]]\nurl = 'sqlite:shop.db'\nprefix = '{table}:'\ntable = '{table}'\nkey = 'id'\n\
                 value = 'v'\n{settings}\n"
            )
        };

        std::fs::write(folder.path().join("ring.toml"), stores.iter().map(store).collect::<String>()).unwrap();
        let cluster = Cluster::new(NatsServer::start(), []);
        let mut ring = Self { cluster, database, folder };
        for number in 1..=node_count {
            let name = format!("node-{number}");
            let command = ring.program(&["--node", &name, "--http", ":0", "--partitions", "4"]);
            ring.cluster.nodes.push(NodeProcess::spawn_command(&name, command));
        }

        ring.cluster.wait_ready(LIMIT).await;

        ring
    }

    fn program(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(PROGRAM);
        command.current_dir(self.folder.path()).args(arguments);
        command.args(["--nats", &self.cluster.server.url(), "--config", "ring.toml"]);

        command
    }

    /// Sends a text body, and expects success. A retry has the same request ID, so it is executed once.
    async fn send(&self, method: Method, path: &str, body: &'static str) {
        let url = self.cluster.nodes[0].url(&format!("/v1/keys/{path}")).await;
        let id = path.replace([':', '/'], "-");
        let headers = [("content-type", "text/plain"), ("idempotency-key", id.as_str())];

        let answer = eventually(LIMIT, path, || async {
            let answer = self.cluster.http.request_with(method.clone(), &url, &headers, Some(body.into())).await?;
            if answer.status < 500 { Ok(answer) } else { Err(answer.text()) }
        })
        .await;

        assert!(answer.status < 300, "{path}: {}", answer.text());
    }

    async fn get(&self, key: &str) -> String {
        self.cluster.http.get(&self.cluster.nodes[0].url(&format!("/v1/keys/{key}")).await).await.unwrap().text()
    }

    fn text(&self, query: &str) -> String {
        self.database.query_row(query, [], |row| row.get(0)).unwrap()
    }
}

const WRITE_THROUGH: &str = "mode = 'write-through'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_writes_a_chain_of_rows_across_stores_whatever_their_order() {
    let schema = "create table a(id integer primary key, v integer references b(id));
                  create table b(id integer primary key, v integer references a(id));
                  insert into b values (0, null)";

    let ring = SqliteRing::start(1, schema, &[("a", WRITE_THROUGH), ("b", WRITE_THROUGH)]).await;

    // This creates the table of records.
    assert!(ring.program(&["store", "refused"]).output().unwrap().status.success());

    // Each row refers to the next one, except for the orphan at the end.
    let records = [("a", 5, 4), ("b", 4, 3), ("a", 3, 2), ("b", 2, 1), ("a", 1, 0), ("a", 9, 9)];
    for (order, (table, id, parent)) in records.into_iter().enumerate() {
        let record = format!("'{table} {table}:', '{table}:{id}', '1.1', '{parent}', 'no', '{order}'");
        ring.database.execute_batch(&format!("insert into nats_ring_refused values ({record})")).unwrap();
    }

    let output = ring.program(&["store", "retry", "--json"]).output().unwrap();
    assert!(!output.status.success(), "{output:?}");

    let report: Value = serde_json::Deserializer::from_slice(&output.stdout).into_iter().next().unwrap().unwrap();
    let orphan = json!({ "key": "a:9", "reason": "the database rejected the write: FOREIGN KEY constraint failed" });
    assert_eq!(report, json!({ "written": 5, "failed": 1, "superseded": 0, "failures": [orphan] }));
    assert_eq!(ring.text("select group_concat(key) from nats_ring_refused"), "a:9");
    assert_eq!(ring.get("a:5").await, "4");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_through_serves_the_value_as_the_table_converted_it() {
    let schema = "create table n(id integer primary key, v integer)";
    let ring = SqliteRing::start(1, schema, &[("n", WRITE_THROUGH)]).await;
    ring.send(Method::PUT, "n:1", "007").await;
    assert_eq!(ring.get("n:1").await, "7");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incr_and_append_treat_null_like_a_missing_row() {
    let schema = "create table n(id integer primary key, v integer); insert into n values (1, null);
                  create table note(id integer primary key, v text); insert into note values (1, null), (2, 'null')";
    let as_text = "mode = 'write-through'\ncontent-type = 'text/plain'";
    let ring = SqliteRing::start(1, schema, &[("n", WRITE_THROUGH), ("note", as_text)]).await;

    ring.send(Method::POST, "n:1/incr", "5").await;
    assert_eq!(ring.text("select cast(v as text) from n"), "5");

    for (id, expected) in [(1, "able"), (2, "nullable")] {
        ring.send(Method::POST, &format!("note:{id}/append"), "able").await;
        assert_eq!(ring.text(&format!("select v from note where id = {id}")), expected);
        assert_eq!(ring.get(&format!("note:{id}")).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_stop_together_report_each_lost_write_once() {
    let schema = "create table n(id integer primary key, v integer)";
    let ring = SqliteRing::start(2, schema, &[("n", "mode = 'write-behind'")]).await;
    let url = ring.cluster.nodes[0].url("/ring").await;

    eventually(LIMIT, "both nodes have every partition", || async {
        let status = ring.cluster.http.get(&url).await?.json();
        let has_both = |partition: &Value| partition["in_sync"].as_array().is_some_and(|all| all.len() == 2);
        let is_settled = status["partitions"].as_array().is_some_and(|all| all.iter().all(has_both));

        if is_settled { Ok(()) } else { Err(status.to_string()) }
    })
    .await;

    ring.database.execute_batch("alter table n rename to migrating").unwrap();

    for id in 0..20 {
        ring.send(Method::PUT, &format!("n:{id}"), "1").await;
    }

    ring.cluster.nodes.iter().for_each(NodeProcess::sigterm);
    let mut log = String::new();
    for node in &ring.cluster.nodes {
        node.wait_exit(2 * LIMIT).await;
        log += &node.log();
    }

    // Adds up the numbers in the lines that contain `message`, which are the words that start with `label`.
    let total = |message: &str, label: &str| -> u32 {
        let words = log.lines().filter(|line| line.contains(message)).flat_map(str::split_whitespace);
        words.filter_map(|word| word.strip_prefix(label)?.parse::<u32>().ok()).sum()
    };

    assert_eq!(
        (total("did not reach the backing database", "writes="), total("writes are lost", "")),
        (20, 20),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_node_waits_out_an_outage_to_deliver_its_acknowledged_writes() {
    let schema = "create table n(id integer primary key, v integer)";
    let ring = SqliteRing::start(1, schema, &[("n", "mode = 'write-behind'")]).await;
    ring.database.execute_batch("alter table n rename to migrating").unwrap();
    for id in 0..20 {
        ring.send(Method::PUT, &format!("n:{id}"), "1").await;
    }

    ring.cluster.nodes[0].sigterm();
    ring.cluster.nodes[0].wait_log("waiting for the backing database", LIMIT).await;
    ring.database.execute_batch("alter table migrating rename to n").unwrap();

    assert_eq!(ring.cluster.nodes[0].wait_exit(LIMIT).await, Some(0));
    assert_eq!(ring.text("select count(*) || '' from n"), "20");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_store_rejects_what_needs_the_database_until_no_member_has_the_store() {
    let schema = "create table n(id integer primary key, v integer); insert into n values (1, 1), (2, 2)";
    let ring = SqliteRing::start(1, schema, &[("n", WRITE_THROUGH)]).await;
    ring.send(Method::PUT, "n:1", "7").await;
    let bare = NodeProcess::spawn("bare", &ring.cluster.server.url(), &["--partitions", "4"]);
    bare.wait_ready(LIMIT).await;
    let request = async |method: Method, key: &str| {
        let body = (method == Method::PUT).then(|| "9".into());
        ring.cluster.http.request(method, &bare.url(&format!("/v1/keys/{key}")).await, body).await.unwrap()
    };
    let wait_for_success = async |method: Method, key: &str| {
        eventually(LIMIT, key, || async {
            let response = request(method.clone(), key).await;
            if response.status < 300 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    };

    ring.cluster.nodes[0].kill9();
    for (method, key) in [(Method::PUT, "n:1"), (Method::DELETE, "n:1"), (Method::GET, "n:2")] {
        eventually(LIMIT, "a rejection", || async {
            let response = request(method.clone(), key).await;
            assert!(response.status >= 500, "{method} {key}: {}", response.status);

            let is_rejected = response.status == 503 && response.text().contains("lacks the database");
            if is_rejected { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
    wait_for_success(Method::GET, "n:1").await;
    wait_for_success(Method::PUT, "unrelated").await;

    eventually(LIMIT, "the dead node is evicted and forgotten", || async {
        let mut forget = Command::new(PROGRAM);
        let output = forget.args(["forget", "node-1", "--nats", &ring.cluster.server.url()]).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    wait_for_success(Method::PUT, "n:1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_inserts_deleted_rows_only_if_asked() {
    let mut ring =
        SqliteRing::start(0, "create table n(id integer primary key, v text)", &[("n", WRITE_THROUGH)]).await;
    let start_node = async |ring: &mut SqliteRing, flags: &str| {
        let mut command = ring.program(&["--node", "node-1", "--http", ":0", "--partitions", "4"]);
        command.args(flags.split(' '));

        ring.cluster.nodes.push(NodeProcess::spawn_command("node-1", command));
        ring.cluster.wait_ready(LIMIT).await;
    };

    start_node(&mut ring, "--data-dir files").await;
    ring.send(Method::PUT, "n:1", "row").await;
    ring.send(Method::PUT, "session", "entry").await;
    ring.cluster.take("node-1").drain(LIMIT).await;

    ring.database.execute_batch("delete from n; delete from nats_ring_turns").unwrap();
    start_node(&mut ring, "--platform next").await;

    let restore = |flags: &[&str]| {
        let output = ring.program(&["restore", "files", "--platform", "next", "--json"]).args(flags).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };

    let report = restore(&[]);
    assert_eq!(ring.text("select cast(count(*) as text) from n"), "0");
    assert_eq!([&report["restored"], &report["skipped_rows"]], [1, 1]);
    assert_eq!(ring.get("session").await, "entry");

    assert_eq!(restore(&["--write-rows"])["restored"], 1);
    assert_eq!(ring.text("select v from n"), "row");
}

#[tokio::test]
async fn a_store_without_a_mode_rejects_writes_that_would_hide_its_rows() {
    let schema = "create table n(id text primary key, v text); insert into n values ('1', '5');
                  create table r(id text primary key, v text)";
    let ring = SqliteRing::start(1, schema, &[("n", ""), ("r", "mode = 'read'")]).await;

    for (method, path) in [(Method::PUT, "n:1"), (Method::DELETE, "n:1"), (Method::POST, "n:1/incr")] {
        let url = ring.cluster.nodes[0].url(&format!("/v1/keys/{path}")).await;
        let body = (method == Method::PUT).then(|| "6".into());
        let answer = ring.cluster.http.request_with(method, &url, &[], body).await.unwrap();

        assert!(answer.status == 400 && answer.text().contains("has no mode"), "{path}: {}", answer.text());
        assert_eq!(ring.cluster.get(0, "/v1/keys/n:1").await.unwrap().text(), "5");
    }

    ring.send(Method::POST, "n:1/touch?ttl=60", "").await;
    ring.send(Method::POST, "n:1/evict", "").await;
    ring.send(Method::PUT, "r:1", "6").await;
}
