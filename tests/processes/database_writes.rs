//! Constraints and locks of real databases affect only the write that meets them.
#![allow(clippy::unwrap_used)]

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::future::join_all;
use hyper::Method;

use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::postgres::PostgresServer;

const LIMIT: Duration = Duration::from_secs(60);
const TABLES: &str = "
create table price(id integer primary key, v integer check (v >= 0));
create table stock(id integer primary key, v integer check (v >= 0));
create table parent(id integer primary key, v integer);
create table child(id integer primary key, v integer references parent(id));
create table late(id integer primary key, v integer references parent(id) deferrable initially deferred);
create table seat(id integer primary key, v integer unique);
insert into seat values (1, 7);
insert into stock values (1, 10);
insert into price values (1, 0);";
const MODES: [(&str, &str); 6] = [
    ("price", "write-through"),
    ("stock", "write-behind"),
    ("parent", "write-behind"),
    ("child", "write-behind"),
    ("late", "write-behind"),
    ("seat", "write-behind"),
];

enum Database {
    Sqlite(rusqlite::Connection),
    Postgres(PostgresServer),
}

/// Two nodes in front of `TABLES`.
struct DatabaseRing {
    cluster: Cluster,
    database: Database,
    _folder: tempfile::TempDir,
    url: String,
}

impl DatabaseRing {
    async fn start(postgres: Option<PostgresServer>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let server = NatsServer::start();

        let (url, database) = match postgres {
            Some(postgres) => {
                postgres.query(TABLES);
                (postgres.url(), Database::Postgres(postgres))
            }
            None => {
                let file = folder.path().join("shop.db");
                let sqlite = rusqlite::Connection::open(&file).unwrap();
                sqlite.execute_batch(&format!("pragma journal_mode = wal; {TABLES}")).unwrap();

                (format!("sqlite:{}", file.display()), Database::Sqlite(sqlite))
            }
        };

        let stores = MODES.map(|(table, mode)| {
            format!(
                "[[store]]\nurl = '{url}'\nprefix = '{table}:'\ntable = '{table}'\n\
                 key = 'id'\nvalue = 'v'\nmode = '{mode}'\n"
            )
        });

        let settings = folder.path().join("ring.toml");
        std::fs::write(&settings, stores.concat()).unwrap();

        let flags = ["--config", settings.to_str().unwrap(), "--partitions", "4"];
        let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &flags));
        for node in &nodes {
            node.wait_ready(LIMIT).await;
        }

        let url = nodes[0].url("").await;
        let cluster = Cluster::new(server, nodes);
        Self { cluster, database, _folder: folder, url }
    }

    /// Returns the response's status. A retry has the same request ID, so a slow machine cannot change the result.
    async fn send(&self, method: Method, path: &str, id: &str, body: i64) -> u16 {
        let url = format!("{}/v1/keys/{path}", self.url);
        let headers = [("consistency", "quorum"), ("content-type", "application/json"), ("idempotency-key", id)];
        eventually(LIMIT, path, || async {
            let answer =
                self.cluster.http.request_with(method.clone(), &url, &headers, Some(body.to_string().into())).await?;
            if answer.status < 500 { Ok(answer.status) } else { Err(answer.text()) }
        })
        .await
    }

    async fn put(&self, key: &str, value: i64) {
        let status = self.send(Method::PUT, key, "put", value).await;
        assert!(status < 300, "{key}: {status}");
    }

    async fn partition_of(&self, key: &str) -> u64 {
        let answer = self.cluster.http.get(&format!("{}/owner?key={key}", self.url)).await.unwrap();
        answer.json()["partition"].as_u64().unwrap()
    }

    /// Waits until a query returns this number.
    async fn expect(&self, query: &str, expected: i64) {
        eventually(LIMIT, query, || async {
            let found = match &self.database {
                Database::Sqlite(sqlite) => {
                    sqlite.query_row(query, [], |row| row.get(0)).map_err(|error| error.to_string())?
                }
                Database::Postgres(postgres) => postgres.query(query).parse::<i64>().unwrap(),
            };

            if found == expected { Ok(()) } else { Err(format!("{found}, expected {expected}")) }
        })
        .await;
    }

    async fn each_write_through_caller_gets_its_own_verdict(&self) {
        join_all((0..8).map(|caller| async move {
            for round in 0..6 {
                let value = if (caller + round) % 2 == 0 { round } else { -1 };
                let status = self.send(Method::PUT, "price:1", &format!("{caller}-{round}"), value).await;
                assert!(if value < 0 { status == 409 } else { status < 300 }, "{value}: {status}");
            }
        }))
        .await;
    }

    async fn only_the_decrement_below_zero_is_rejected(&self) {
        for number in 0..11 {
            assert_eq!(self.send(Method::POST, "stock:1/incr", &number.to_string(), -1).await, 200);
        }

        self.expect("select count(*) from nats_ring_refused where key = 'stock:1'", 1).await;
        self.expect("select v from stock", 0).await;
    }

    async fn children_arrive_despite_an_orphan(&self) {
        self.put("late:999", 999).await;

        for id in 0..200 {
            self.put(&format!("parent:{id}"), 0).await;
            self.put(&format!("child:{id}"), id).await;

            if id % 10 == 0 {
                self.put(&format!("late:{id}"), id).await;
            }
        }

        self.expect("select count(*) from child", 200).await;
        self.expect("select count(*) from late where id < 999", 20).await;
        self.expect("select count(*) from late where id = 999", 0).await;
    }

    async fn a_unique_value_passes_to_a_row_that_is_flushed_first(&self) {
        self.put("seat:2", 7).await;

        // A later write of the same partition reaches the table only after the database has seen this one.
        let partition = self.partition_of("seat:2").await;
        let mut id = 100;
        while self.partition_of(&format!("seat:{id}")).await != partition {
            id += 1;
        }

        self.put(&format!("seat:{id}"), id).await;
        self.expect(&format!("select count(*) from seat where id in (2, {id})"), 1).await;
        self.put("seat:1", 8).await;
        self.expect("select count(*) from seat where id = 2 and v = 7", 1).await;
    }

    async fn check_constraints(&self) {
        self.a_unique_value_passes_to_a_row_that_is_flushed_first().await;
        self.each_write_through_caller_gets_its_own_verdict().await;
        self.only_the_decrement_below_zero_is_rejected().await;
        self.children_arrive_despite_an_orphan().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqlite_constraints_affect_only_the_write_that_violates_them() {
    DatabaseRing::start(None).await.check_constraints().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_constraints_affect_only_the_write_that_violates_them() {
    DatabaseRing::start(Some(PostgresServer::start())).await.check_constraints().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_postgres_row_delays_no_other_row_and_is_written_later() {
    let postgres = PostgresServer::start();
    postgres.query("alter role postgres set statement_timeout = '1s'");

    let mut psql = Command::new("psql");
    psql.args(["-X", &postgres.url()]).stdin(Stdio::piped()).stdout(Stdio::null());

    let ring = DatabaseRing::start(Some(postgres)).await;
    let mut locker = psql.spawn().unwrap();
    let mut input = locker.stdin.take().unwrap();

    writeln!(input, "begin; select * from price for update; select pg_advisory_xact_lock(7, 7);").unwrap();
    ring.expect("select count(*) from pg_locks where locktype = 'advisory' and classid = 7 and objid = 7", 1).await;

    let url = format!("{}/v1/keys/price:1", ring.url);
    eventually(LIMIT, "the write of the locked row times out", || async {
        let headers = [("content-type", "application/json")];
        let answer = ring.cluster.http.request_with(Method::PUT, &url, &headers, Some("5".to_owned().into())).await?;
        if answer.status == 504 { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    for id in 2..52 {
        ring.put(&format!("price:{id}"), 1).await;
    }

    ring.expect("select sum(v) from price", 50).await;

    // The end of its input makes psql exit, which releases the lock.
    drop(input);
    locker.wait().unwrap();
    ring.expect("select v from price where id = 1", 5).await;
}
