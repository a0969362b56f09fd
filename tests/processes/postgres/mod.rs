//! The PostgreSQL loader and writer against a real server, without a ring.
#![allow(clippy::unwrap_used)]

mod failover;
mod tls;

use std::time::Duration;

use bytes::Bytes;
use nats_ring::cache::{ContentType, Loader, Version, WriteError, WriteFence, Writer, Written};
use nats_ring::sql::{CheckError, Database, Rows};
use nats_ring::{Epoch, PartitionId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::eventually::eventually;
use crate::common::postgres::PostgresServer;

const LIMIT: Duration = Duration::from_secs(30);
const FENCE: WriteFence = WriteFence { ring: uuid::Uuid::nil(), partition: PartitionId::new(0), epoch: Epoch::new(1) };

/// Connects as `role`. `parameters` is the query string of the URL.
fn connect(server: &PostgresServer, role: &str, parameters: &str) -> Database {
    let url = server.url().replace("//postgres@", &format!("//{role}@"));
    Database::at(&format!("{url}?{parameters}"), 1).unwrap()
}

fn table(name: &str) -> Rows {
    Rows::of_table(name, "id").value("v")
}

/// Writes a batch of JSON values. `None` deletes.
async fn write(database: &Database, rows: &Rows, changes: &[(&str, Option<&str>)]) -> Result<(), WriteError> {
    let written = |(key, value): &(&str, Option<&str>)| Written {
        key: Bytes::copy_from_slice(key.as_bytes()),
        entry: value.map(|value| (Bytes::copy_from_slice(value.as_bytes()), ContentType::JSON)),
        version: Version::first_of(FENCE.epoch),
    };

    let writer = database.write(rows).unwrap();
    writer.begin(FENCE).await?;

    let batch: Vec<Written> = changes.iter().map(written).collect();
    tokio::time::timeout(LIMIT, writer.write(FENCE, &batch)).await.unwrap()
}

async fn load(database: &Database, rows: &Rows, key: &'static str) -> Result<Option<(Bytes, ContentType)>, String> {
    let mut found = database.load(rows).unwrap().load(vec![key.into()]).await.map_err(|error| error.to_string())?;
    Ok(found.remove(0).map(|entry| (entry.value, entry.content_type)))
}

fn json(text: &'static str) -> Option<(Bytes, ContentType)> {
    Some((text.into(), ContentType::JSON))
}

#[track_caller]
fn assert_refused(result: Result<(), WriteError>, row: usize) {
    assert!(matches!(result, Err(WriteError::Refused { number, .. }) if number == row), "{result:?}");
}

#[track_caller]
fn assert_wrong(result: Result<(), CheckError>, part: &str) {
    assert!(matches!(&result, Err(CheckError::Wrong(reason)) if reason.contains(part)), "{result:?}");
}

#[tokio::test]
async fn a_locked_row_is_reported_alone_with_or_without_a_statement_timeout() {
    let server = PostgresServer::start();
    server.query(
        "create table n(id int primary key, v int); insert into n values (1, 0), (2, 0);
         create role limited superuser login; alter role limited set statement_timeout = '5s'",
    );

    let (other, connection) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    other.batch_execute("begin; select from n where id = 2 for update").await.unwrap();

    for role in ["postgres", "limited"] {
        let database = connect(&server, role, "");
        let result = write(&database, &table("n"), &[("1", Some("1")), ("2", Some("1")), ("3", Some("1"))]).await;
        assert!(matches!(result, Err(WriteError::Busy { number: 1, .. })), "{result:?}");

        write(&database, &table("n"), &[("1", Some("2"))]).await.unwrap();
    }

    assert_eq!(server.query("select * from n order by id"), "1|2\n2|0");
}

#[tokio::test]
async fn failures_at_commit_and_discarded_writes_are_attributed_to_their_row() {
    let server = PostgresServer::start();
    server.query(
        "create table n(id int primary key, v int unique deferrable initially deferred);
         create function screen() returns trigger language plpgsql as $$ begin
             set constraints all deferred; if new.v = 13 then return null; end if; return new; end $$;
         create trigger screen before insert on n for each row execute function screen();
         create table kept(id int primary key, v int); insert into kept values (1, 1);
         alter table kept enable row level security; create policy reads on kept for select using (true);
         create role app login; grant create on schema public to app; grant all on n, kept to app",
    );

    let database = connect(&server, "app", "");
    assert_refused(write(&database, &table("n"), &[("1", Some("1")), ("2", Some("1")), ("3", Some("3"))]).await, 1);
    assert_refused(write(&database, &table("n"), &[("1", Some("1")), ("2", Some("13"))]).await, 1);
    assert_refused(write(&database, &table("kept"), &[("2", None), ("1", None)]).await, 1);
    assert_eq!(server.query("select count(*) from n"), "0");
}

/// The runtime has one thread, so the writer is frozen while `psql` runs.
#[tokio::test]
async fn a_writer_that_freezes_inside_a_transaction_blocks_nobody() {
    let server = PostgresServer::start();
    server.query(
        "create table n(id int primary key, v int); create table resume();
         create function pause() returns trigger language plpgsql as $$ begin
             while not exists (select from resume) loop perform pg_sleep(0.05); end loop; return new; end $$;
         create trigger pause before insert on n for each row execute function pause()",
    );

    let database = connect(&server, "postgres", "");
    let writing = tokio::spawn(async move { write(&database, &table("n"), &[("1", Some("1"))]).await });
    eventually(LIMIT, "the trigger runs", || async {
        let sleeping = server.query("select count(*) from pg_stat_activity where wait_event = 'PgSleep'");
        if sleeping == "1" { Ok(()) } else { Err(sleeping) }
    })
    .await;

    server.query("insert into resume default values");
    server.query("set lock_timeout = '10s'; update nats_ring_turns set epoch = 2");
    writing.await.unwrap().unwrap();

    let database = connect(&server, "postgres", "");
    let late = Written { key: "1".into(), entry: None, version: Version::first_of(FENCE.epoch) };
    let result = database.write(&table("n")).unwrap().write(FENCE, &[late]).await;
    assert!(matches!(result, Err(WriteError::Over)), "{result:?}");
    assert_eq!(server.query("select * from n"), "1|1");
}

#[tokio::test]
async fn tables_work_whatever_their_names_and_types() {
    let server = PostgresServer::start();
    server.query(
        r#"create table t(id int generated always as identity primary key, v bigint, t int default 21);
           create table excluded(id serial primary key, v text);
           create domain document as jsonb; create domain blob as bytea;
           create table "it's {a} $$"(id inet primary key, v document, key blob)"#,
    );
    let database = connect(&server, "postgres", "");
    for name in ["t", "excluded"] {
        database.write(&table(name)).unwrap().check().await.unwrap();
        write(&database, &table(name), &[("1", Some("null")), ("5", Some("7"))]).await.unwrap();
        server.query(&format!("insert into {name} default values"));
        assert_eq!(server.query(&format!("select id from {name} where v is null order by id")), "1\n6");
        assert_eq!(load(&database, &table(name), "1").await.unwrap(), json("null"));
    }
    let row = load(&database, &Rows::of_table("t", "id"), "5").await.unwrap();
    assert_eq!(row, json(r#"{"t": 21, "v": 7, "id": 5}"#));
    let row = load(&database, &Rows::of_query("select v as q from t where id = $1"), "5").await.unwrap();
    assert_eq!(row, json(r#"{"q": 7}"#));

    let documents = table(r#""it's {a} $$""#);
    let blobs = documents.clone().value("key");
    for key in ["10.0.0.1", "10.0.0.2/32"] {
        write(&database, &documents, &[(key, Some(r#""text""#))]).await.unwrap();
        assert_eq!(load(&database, &documents, key).await.unwrap(), json(r#""text""#));
    }
    let entry = Some((Bytes::from_static(b"\0\xff"), ContentType::BINARY));
    let blob = Written { key: "10.0.0.1".into(), entry: entry.clone(), version: Version::first_of(FENCE.epoch) };
    database.write(&blobs).unwrap().write(FENCE, &[blob]).await.unwrap();
    assert_eq!(load(&database, &blobs, "10.0.0.1").await.unwrap(), entry);
}

#[tokio::test]
async fn invalid_data_fails_a_load_and_leaves_no_query_running_but_an_invalid_key_misses() {
    let server = PostgresServer::start();
    server.query("create table n(id int primary key, v text); insert into n values (1, 'n/a'), (2, '2')");
    let database = connect(&server, "postgres", "");
    let rows = Rows::of_query("select v::int from n where id = $1");
    assert!(load(&database, &rows, "1").await.unwrap_err().contains("n/a"));
    assert_eq!(load(&database, &rows, "one").await.unwrap(), None);

    let slow = Rows::of_query("select pg_sleep(id - 1), current_setting(v) from n where id = $1");
    assert!(database.load(&slow).unwrap().load(vec!["1".into(), "2".into()]).await.is_err());
    assert_eq!(server.query("select count(*) from pg_stat_activity where wait_event = 'PgSleep'"), "0");
}

#[tokio::test]
async fn checks_report_wrong_queries_and_missing_privileges() {
    let server = PostgresServer::start();
    server.query(
        "create table n(id int primary key, v int); create role app login; grant all on n to app;
         revoke create on schema public from public",
    );

    let database = connect(&server, "app", "");
    let two_parameters = Rows::of_query("select v from n where id = $1 and v = $2");
    assert_wrong(database.load(&two_parameters).unwrap().check().await, "parameters");

    let writer = database.write(&table("n")).unwrap();
    for name in ["nats_ring_turns", "nats_ring_refused"] {
        assert_wrong(writer.check().await, &format!("CREATE TABLE IF NOT EXISTS {name}"));
    }

    connect(&server, "postgres", "").write(&table("n")).unwrap().check().await.unwrap();
    server.query("grant select, insert, update on nats_ring_turns, nats_ring_refused to app");
    assert_wrong(writer.check().await, "nats_ring_refused");

    let result = write(&database, &table("n"), &[("1", Some("1"))]).await;
    assert!(matches!(result, Err(WriteError::Failed(_))), "the value is not at fault: {result:?}");

    server.query("grant delete on nats_ring_refused to app");
    writer.check().await.unwrap();
    write(&database, &table("n"), &[("1", Some("1"))]).await.unwrap();
}

#[tokio::test]
async fn libpq_parameters_connect_and_failed_logins_are_configuration_errors() {
    let mut server = PostgresServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, contents: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, contents).unwrap();
        path.display().to_string()
    };
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["db.example".to_owned()]).unwrap());
    let certificate = own.cert.pem();
    let key = own.signing_key.serialize_pem();
    let ca = file("ca.pem", &certificate);
    let key_file = file("key.pem", &key);
    let other_ca = file("other.pem", &other.cert.pem());
    let check = async |server: &PostgresServer, role: &str, parameters: &str| {
        connect(server, role, parameters).check_notify().await
    };
    for parameters in [
        "sslmode=allow&gssencmode=disable&client_encoding=UTF8&target_session_attrs=primary&pgbouncer=true",
        &format!("sslmode=disable&sslrootcert={ca}"),
    ] {
        check(&server, "postgres", parameters).await.unwrap();
    }
    assert_wrong(check(&server, "postgres", "sslmode=require").await, "TLS");

    server.query("create role certified login; create role secret login password 'secret'");
    server.stop();
    assert!(matches!(check(&server, "postgres", "").await, Err(CheckError::Away(_))));
    server.install("server.crt", &certificate);
    server.install("server.key", &key);
    server.install("postgresql.auto.conf", "ssl = on\nssl_ca_file = 'server.crt'\n");
    server.install(
        "pg_hba.conf",
        "host all postgres 127.0.0.1/32 trust\nhost all secret 127.0.0.1/32 scram-sha-256\n\
         hostssl all certified 127.0.0.1/32 trust clientcert=verify-ca\n",
    );
    server.start_again();
    check(&server, "postgres", &format!("sslmode=verify-ca&sslrootcert={ca}")).await.unwrap();
    check(&server, "certified", &format!("sslcert={ca}&sslkey={key_file}")).await.unwrap();
    assert_wrong(check(&server, "certified", "").await, "certificate");
    assert_wrong(check(&server, "postgres", &format!("sslmode=verify-ca&sslrootcert={other_ca}")).await, "certificate");
    assert_wrong(check(&server, "postgres", &format!("sslmode=verify-full&sslrootcert={ca}")).await, "certificate");
    assert_wrong(check(&server, "secret", "").await, "password");

    server.stop();
    server.install("standby.signal", "");
    server.start_again();
    assert_wrong(check(&server, "postgres", "").await, "standby");
}

/// PgBouncer gives a rejected login and an outage the same SQLSTATE.
#[tokio::test]
async fn a_pooler_that_lacks_the_database_is_a_configuration_error_but_its_outage_is_not() {
    let check = async |message: &str| {
        let pooler = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("postgres://app@{}/shop?sslmode=disable", pooler.local_addr().unwrap());
        let reject_login = async {
            let (mut socket, _) = pooler.accept().await.unwrap();
            let mut startup = vec![0; socket.read_u32().await.unwrap() as usize - 4];
            socket.read_exact(&mut startup).await.unwrap();

            let fields = format!("SFATAL\0C08P01\0M{message}\0\0");
            let length = u32::try_from(fields.len() + 4).unwrap().to_be_bytes();
            socket.write_all(&[&b"E"[..], &length[..], fields.as_bytes()].concat()).await.unwrap();
        };

        let loader = Database::at(&url, 1).unwrap().load(&table("n")).unwrap();
        tokio::time::timeout(LIMIT, futures::future::join(loader.check(), reject_login)).await.unwrap().0
    };

    assert_wrong(check("no such database: shop").await, "no such database");
    let outage = check("client_login_timeout (server down)").await;
    assert!(matches!(&outage, Err(CheckError::Away(reason)) if reason.contains("server down")), "{outage:?}");
}
