//! URLs with several hosts. Proxies to one server stand for the hosts, and a stalled proxy for a silent host.
#![allow(clippy::disallowed_methods)] // The tests measure real time.

use std::time::{Duration, Instant};

use nats_ring::sql::{CheckError, Database};

use super::{LIMIT, json, load, table, write};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::postgres::PostgresServer;
use crate::common::proxy::{Link, Proxy};

/// The default time limit of a load.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

fn server_with_row() -> PostgresServer {
    let server = PostgresServer::start();
    server.query("create table n(id int primary key, v int); insert into n values (1, 1)");
    server
}

fn url(ports: &[u16], parameters: &str) -> String {
    let hosts: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("postgres://postgres@{}/postgres?{parameters}", hosts.join(","))
}

async fn silent_host(server: &PostgresServer) -> Proxy {
    let proxy = Proxy::to(server.port()).await;
    proxy.set(Link::Stalled);
    proxy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_first_host_delays_only_the_first_connection() {
    let server = server_with_row();
    let silent = silent_host(&server).await;
    let database = Database::at(&url(&[silent.port(), server.port()], ""), 4).unwrap();

    let loaded = tokio::time::timeout(QUERY_TIMEOUT, load(&database, &table("n"), "1")).await;
    assert_eq!(loaded, Ok(Ok(json("1"))));
    write(&database, &table("n"), &[("1", Some("2"))]).await.unwrap();

    // Each of these needs a connection of its own. Only the monitor still tries the silent host.
    let tried_before = silent.accepted();
    futures::future::try_join_all((0..8).map(|_| database.first_column("select pg_sleep(0.2)"))).await.unwrap();
    assert!(silent.accepted() <= tried_before + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_timeout_applies_to_each_host() {
    let server = server_with_row();
    let silent = silent_host(&server).await;

    let began = Instant::now();
    let database = Database::at(&url(&[silent.port(), server.port()], "connect_timeout=2"), 1).unwrap();
    database.check_notify().await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(2));

    let database = Database::at(&url(&[silent.port()], "connect_timeout=1"), 1).unwrap();
    let result = database.check_notify().await;
    assert_eq!(result, Err(CheckError::Away("the server did not respond within 1s".to_owned())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn target_session_attrs_selects_the_host_and_the_pool_returns_to_the_first() {
    let primary = server_with_row();
    let read_only = PostgresServer::start();
    read_only.query("alter database postgres set default_transaction_read_only = on");
    let port_of =
        async |database: &Database| database.first_column("show port").await.unwrap()[0].parse::<u16>().unwrap();

    let first = silent_host(&primary).await;
    let ports = [first.port(), read_only.port(), primary.port()];
    let writable = Database::at(&url(&ports, "target_session_attrs=read-write"), 1).unwrap();
    let any = Database::at(&url(&ports, ""), 1).unwrap();
    assert_eq!(port_of(&writable).await, primary.port());

    let wait_for_port = async |expected: u16| {
        eventually(LIMIT, "the pool changes hosts", || async {
            let port = port_of(&any).await;
            if port == expected { Ok(()) } else { Err(port) }
        })
        .await;
    };

    wait_for_port(read_only.port()).await;
    first.set(Link::Open);
    wait_for_port(primary.port()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pool_leaves_a_primary_that_becomes_read_only_and_does_not_return() {
    let servers = [PostgresServer::start(), PostgresServer::start()];
    let ports = [servers[0].port(), servers[1].port()];
    let database = Database::at(&url(&ports, "target_session_attrs=read-write"), 1).unwrap();
    assert_eq!(database.first_column("show port").await.unwrap(), [ports[0].to_string()]);

    servers[0].query("alter system set default_transaction_read_only = on");
    servers[0].query("select pg_reload_conf()");

    eventually(LIMIT, "the pool changes hosts", || async {
        let port = database.first_column("show port").await.map_err(|error| format!("{error:?}"))?;
        if port == [ports[1].to_string()] { Ok(()) } else { Err(format!("{port:?}")) }
    })
    .await;

    servers[0].query("alter system reset default_transaction_read_only");
    servers[0].query("select pg_reload_conf()");

    // Long enough for a monitor to reconnect to the first host.
    for _ in 0..10 {
        database.first_column("select pg_sleep(0.5)").await.unwrap();
        assert_eq!(database.first_column("show port").await.unwrap(), [ports[1].to_string()]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loads_writes_and_notifications_of_a_node_leave_a_host_that_goes_silent() {
    // The listener checks its session once it listens, as the monitors of the two hosts do.
    const CHECKED_SESSIONS: &str = "select count(*) from pg_stat_activity where query like 'SHOW%'";

    let server = server_with_row();
    let first = Proxy::to(server.port()).await;
    let folder = tempfile::tempdir().unwrap();
    let store = format!(
        "[store]\nurl = '{}'\nprefix = 'n:'\ntable = 'n'\nkey = 'id'\nvalue = 'v'\nmode = 'write-behind'\n\
         notify = 'changes'\n",
        url(&[first.port(), server.port()], "")
    );

    let nats = NatsServer::start();
    let settings = server.settings(folder.path(), &store);
    let node = NodeProcess::spawn("a", &nats.url(), &["--lease", "12s", "--partitions", "2", "--config", &settings]);
    node.wait_ready(LIMIT).await;

    let wait_for_rows = async |sql: &str, expected: &str| {
        eventually(LIMIT, sql, || async {
            Some(server.query(sql)).filter(|rows| rows != expected).map_or(Ok(()), Err)
        })
        .await;
    };

    let http = Http::new();
    let read = node.url("/get?key=n:1").await;
    let wait_for_value = async |expected: i64| {
        eventually(LIMIT, "the row is read", || async {
            let response = http.get(&read).await?;
            if response.json()["value"] == expected { Ok(()) } else { Err(response.text()) }
        })
        .await;
    };

    wait_for_rows(CHECKED_SESSIONS, "3").await;
    wait_for_value(1).await;
    first.set(Link::Stalled);

    // The notification is lost, so only a new listener can make the node load the row again.
    server.query("update n set v = 2; notify changes, 'n:1'");
    node.post_until_ok(&http, "/set", &serde_json::json!({"key": "n:5", "value": 5}), LIMIT).await;
    wait_for_rows("select v from n where id = 5", "5").await;
    wait_for_value(2).await;

    server.query("update n set v = 3 where id = 1; notify changes, 'n:1'");
    wait_for_value(3).await;
}

fn make_read_only(server: &PostgresServer) {
    server.query("alter system set default_transaction_read_only = on");
    server.query("select pg_reload_conf()");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_write_follows_a_host_name_to_a_new_primary() {
    for parameters in ["", "target_session_attrs=read-write"] {
        let [old, new] = [server_with_row(), server_with_row()];
        let name = Proxy::to(old.port()).await;
        let database = Database::at(&url(&[name.port()], parameters), 4).unwrap();

        // The new primary has the bookkeeping tables too, as a former standby would.
        write(&super::connect(&new, "postgres", ""), &table("n"), &[("1", Some("2"))]).await.unwrap();
        write(&database, &table("n"), &[("1", Some("2"))]).await.unwrap();
        futures::future::try_join_all((0..8).map(|_| database.first_column("select pg_sleep(0.1)"))).await.unwrap();

        make_read_only(&old);
        eventually(LIMIT, "a write fails", || async {
            write(&database, &table("n"), &[("1", Some("2"))]).await.err().ok_or("written")
        })
        .await;

        // A connection that is opened now still leads to the old primary.
        let _ = database.first_column("select 1").await;
        name.redirect(new.port());

        let _ = write(&database, &table("n"), &[("1", Some("3"))]).await;
        write(&database, &table("n"), &[("1", Some("4"))]).await.unwrap();
        assert_eq!(new.query("select v from n"), "4", "{parameters}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loads_and_notifications_leave_a_read_only_primary_at_once() {
    follow_a_host_name(make_read_only, LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loads_and_notifications_leave_a_writable_former_primary_after_a_minute() {
    follow_a_host_name(|_| {}, LIMIT + Duration::from_secs(60)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_connection_is_replaced_only_if_a_new_one_can_be_opened() {
    let [old, new] = [PostgresServer::start(), PostgresServer::start()];
    let names = [Proxy::to(old.port()).await, Proxy::to(old.port()).await];
    let [moved, broken] = names.each_ref().map(|name| Database::at(&url(&[name.port()], ""), 1).unwrap());
    let port_of = async |database: &Database| database.first_column("show port").await.unwrap().remove(0);

    for database in [&broken, &moved] {
        assert_eq!(port_of(database).await, old.port().to_string());
    }

    names[0].redirect(new.port());
    names[1].redirect(crate::common::ports::free_ports(1)[0]);

    eventually(LIMIT + Duration::from_secs(60), "the pool follows the name", || async {
        (port_of(&moved).await == new.port().to_string()).then_some(()).ok_or("not yet")
    })
    .await;

    assert_eq!(port_of(&broken).await, old.port().to_string());
}

async fn follow_a_host_name(demote: fn(&PostgresServer), limit: Duration) {
    let [old, new] = [server_with_row(), server_with_row()];
    let name = Proxy::to(old.port()).await;
    let folder = tempfile::tempdir().unwrap();
    let store = format!(
        "[store]\nurl = '{}'\nprefix = 'n:'\ntable = 'n'\nkey = 'id'\nvalue = 'v'\nnotify = 'changes'\n",
        url(&[name.port()], "")
    );

    let nats = NatsServer::start();
    let settings = old.settings(folder.path(), &store);
    let node = NodeProcess::spawn("a", &nats.url(), &["--lease", "12s", "--partitions", "2", "--config", &settings]);
    node.wait_ready(LIMIT).await;

    let read = node.url("/get?key=n:1").await;
    let wait_for_value = async |expected: i64| {
        eventually(limit, "the row is read", || async {
            let response = Http::new().get(&read).await?;
            if response.json()["value"] == expected { Ok(()) } else { Err(response.text()) }
        })
        .await;
    };
    wait_for_value(1).await;

    eventually(LIMIT, "the listener has found its server writable", || async {
        let pings = old.query("select count(*) from pg_stat_activity where query like 'SHOW%' and state = 'idle'");
        if pings == "0" { Err(pings) } else { Ok(()) }
    })
    .await;

    new.query("update n set v = 2");
    demote(&old);
    name.redirect(new.port());
    wait_for_value(2).await;

    new.query("update n set v = 3; notify changes, 'n:1'");
    wait_for_value(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefer_standby_reads_from_a_standby_if_there_is_one_and_writes_to_the_primary() {
    let [primary, mut standby] = [server_with_row(), server_with_row()];
    standby.query("alter database postgres set default_transaction_read_only = on");

    let url = url(&[primary.port(), standby.port()], "target_session_attrs=prefer-standby");
    let port_of = async |database: &Database| database.first_column("show port").await.unwrap().remove(0);

    let database = Database::at(&url, 1).unwrap();
    assert_eq!(port_of(&database).await, standby.port().to_string());
    write(&database, &table("n"), &[("1", Some("2"))]).await.unwrap();

    standby.stop();
    assert_eq!(port_of(&Database::at(&url, 1).unwrap()).await, primary.port().to_string());
}

#[tokio::test]
async fn a_login_counts_as_wrong_only_if_every_host_rejects_it() {
    let [mut primary, standby] = [PostgresServer::start(), PostgresServer::start()];
    let url = url(&[primary.port(), standby.port()], "user=nobody");
    super::assert_wrong(Database::at(&url, 1).unwrap().check_notify().await, "nobody");

    primary.stop();
    let result = Database::at(&url, 1).unwrap().check_notify().await;
    assert!(matches!(&result, Err(CheckError::Away(reason)) if reason.contains("nobody")), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_connection_is_replaced_even_if_a_login_is_slow() {
    let [old, new] = [PostgresServer::start(), PostgresServer::start()];
    let name = Proxy::to(old.port()).await;
    let database = Database::at(&url(&[name.port()], ""), 1).unwrap();
    let port = async || database.first_column("show port").await.unwrap().remove(0);
    assert_eq!(port().await, old.port().to_string());

    name.set_each(Link::SlowStart(Duration::from_millis(1500)), Link::Open);
    name.redirect(new.port());

    eventually(LIMIT + Duration::from_secs(60), "the pool follows the name", || async {
        (port().await == new.port().to_string()).then_some(()).ok_or("not yet")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_use_an_old_connection_while_the_login_of_its_replacement_hangs() {
    let server = PostgresServer::start();
    let name = Proxy::to(server.port()).await;
    let database = Database::at(&url(&[name.port()], "connect_timeout=600"), 1).unwrap();
    database.first_column("select 1").await.unwrap();

    let silent = Proxy::to(server.port()).await;
    silent.set(Link::Stalled);
    name.redirect(silent.port());

    eventually(LIMIT + Duration::from_secs(60), "a query outlasts the start of a renewal", || async {
        tokio::time::timeout(LIMIT, database.first_column("select 1")).await.unwrap().unwrap();
        (silent.accepted() > 0).then_some(()).ok_or("not yet")
    })
    .await;
}
