//! `export` and `import` of a cache.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::Method;
use nats_ring::cache::{CacheClient, Condition, ContentType, Limits, NewEntry, Selection};
use nats_ring::types::Consistency;
use nats_ring::{RingClient, RingName};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::common::cluster::Cluster;
use super::common::eventually::eventually;
use super::common::http::Http;
use super::common::nats_server::{NatsServer, ServerOptions};
use super::common::proxy::{MBIT, Proxy};
use super::fixture::{READY, Run, cli_command, cli_json, finish, program, replica_counts, run_cli};

const SOURCE: &str = "cache-platform";
const ENTRIES: usize = 4000;
const HOUR: Duration = Duration::from_secs(3600);

/// Starts a node of `ring`.
fn spawn(cluster: &mut Cluster, ring: &str, name: &str, flags: &str) {
    let flags = format!("--platform {ring} --lease 4s {flags}");
    cluster.spawn(name, &Vec::from_iter(flags.split_whitespace()));
}

async fn one_node(flags: &str) -> Cluster {
    let mut cluster = Cluster::start();
    spawn(&mut cluster, SOURCE, "a", &format!("--partitions 8 {flags}"));
    cluster.wait_ready(READY).await;

    cluster
}

/// Waits until the nodes so far share the partitions, and each has a replica of all of them.
async fn wait_until_replicated(cluster: &Cluster) {
    wait_for_replicas(cluster, cluster.nodes.len()).await;
}

async fn wait_for_replicas(cluster: &Cluster, replicas: usize) {
    cluster.wait_ready(READY).await;

    eventually(READY, "the ring is replicated and at rest", || async {
        let counts = replica_counts(cluster).await;
        let status = cli_json(cluster, &["status"]).await;
        let is_replicated = counts.iter().all(|count| *count == replicas);

        (is_replicated && status["at_rest"] == true).then_some(()).ok_or(status)
    })
    .await;
}

async fn client(cluster: &Cluster, ring: &str) -> CacheClient {
    let ring = RingClient::connect(cluster.server.connect_options(), RingName::new(ring).unwrap()).await.unwrap();
    CacheClient::new(Arc::new(ring), Limits::default()).with_timeouts(READY, READY)
}

/// Entries of every kind, much more than a pipe and the pages in flight hold.
fn sample_entries() -> Vec<(Bytes, NewEntry)> {
    let entry = |number: usize| {
        let filler = "x".repeat(400);
        let (value, content_type) = match number % 4 {
            0 => (format!(r#"{{"n": {number}.10,"f":"{filler}"}}"#).into_bytes(), ContentType::JSON),
            1 => (format!(" [\n\"{filler}\"]\n").into_bytes(), ContentType::JSON),
            2 => (format!("gr\u{fc}\u{df}e\r\n{filler}").into_bytes(), ContentType::TEXT),
            _ => ([&[0xff, 0][..], filler.as_bytes()].concat(), ContentType::new("image/png").unwrap()),
        };

        let suffix: &[u8] = if number.is_multiple_of(5) { b"\xff\n" } else { b"" };
        let key = [format!("key:{number}").as_bytes(), suffix].concat();

        (key.into(), NewEntry { value: value.into(), content_type, ttl: number.is_multiple_of(3).then_some(HOUR) })
    };

    (0..ENTRIES).map(entry).collect()
}

fn lines_of_24_mb() -> String {
    let filler = "x".repeat(100_000);
    (0..240).map(|number| format!("{{\"key\":\"k{number}\",\"value\":\"{filler}\"}}\n")).collect()
}

async fn fill(cache: &CacheClient, entries: &[(Bytes, NewEntry)]) {
    for part in entries.chunks(500) {
        assert!(cache.set_many(part.to_vec()).await.iter().all(Result::is_ok));
    }
}

/// An export that has begun, and waits because nobody reads its output.
struct StalledExport {
    process: Child,
    output: Vec<u8>,
}

impl StalledExport {
    async fn start(cluster: &Cluster) -> Self {
        let mut command = cli_command(cluster, &["export", "-", "--timeout", "10s"]);
        let process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut export = Self { process, output: vec![0; 1000] };

        let read_start = move || {
            export.process.stdout.as_mut().unwrap().read_exact(&mut export.output).unwrap();
            export
        };

        tokio::task::spawn_blocking(read_start).await.unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    async fn resume(self) -> Run {
        let Self { process, mut output } = self;
        let rest = tokio::task::spawn_blocking(move || process.wait_with_output().unwrap()).await.unwrap();
        output.extend(rest.stdout);

        let out = String::from_utf8_lossy(&output).into_owned();
        Run { code: rest.status.code(), out, err: String::from_utf8(rest.stderr).unwrap() }
    }
}

async fn import_text(cluster: &Cluster, flags: &[&str], text: &str) -> Run {
    finish(cli_command(cluster, &[&["import", "-"], flags].concat()), text).await
}

/// The expiry time of every key that has one.
async fn expiry_times(cache: &CacheClient, keys: &[Bytes]) -> BTreeMap<Bytes, SystemTime> {
    let mut times = BTreeMap::new();

    for part in keys.chunks(100) {
        let replies = cache.get_many(part.to_vec()).await;
        let now = std::time::UNIX_EPOCH + std::time::UNIX_EPOCH.elapsed().unwrap();
        let ttls = replies.into_iter().map(|reply| reply.unwrap().found.unwrap().remaining_ttl);

        times.extend(part.iter().zip(ttls).filter_map(|(key, ttl)| Some((key.clone(), now + ttl?))));
    }

    times
}

#[tokio::test]
async fn an_export_under_writes_and_a_crash_restores_every_entry_in_a_ring_of_17_partitions() {
    let mut cluster = Cluster::start();
    ["a", "b", "c"].iter().for_each(|name| spawn(&mut cluster, SOURCE, name, "--partitions 8"));
    wait_until_replicated(&cluster).await;

    let source = client(&cluster, SOURCE).await.with_consistency(Consistency::Quorum);
    let mut entries = sample_entries();
    let largest = NewEntry { value: vec![1; 768 * 1024].into(), content_type: ContentType::BINARY, ttl: None };
    entries.push(("key:largest".into(), largest));

    let (tagged, untagged) = entries.split_at(1000);
    fill(&source.clone().with_tags(["red", "two words"]).unwrap(), tagged).await;
    fill(&source, untagged).await;

    let keys = Vec::from_iter(entries.iter().map(|(key, _)| key.clone()));
    let expiries = expiry_times(&source, &keys).await;

    let write = async {
        for round in 0..=usize::MAX {
            let (key, entry) = &untagged[round % untagged.len()];
            let rewritten = async {
                if entry.ttl.is_none() {
                    let _ = source.put(key.clone(), entry.clone(), Condition::NONE).await;
                }
            };

            let added = source.set(format!("new:{round}").into(), "1".into(), None);
            let deleted = source.delete(format!("new:{}", round / 2).into());
            let _ = tokio::join!(rewritten, added, deleted, tokio::time::sleep(Duration::from_millis(5)));
        }
    };

    let export = async {
        let export = StalledExport::start(&cluster).await;
        cluster.node("b").kill9();
        export.resume().await
    };

    let exported = tokio::select! {
        exported = export => exported,
        () = write => unreachable!(),
    };
    assert_eq!(exported.code, Some(0), "{}", exported.err);

    spawn(&mut cluster, "target", "t", "--partitions 17");
    cluster.node("t").wait_ready(READY).await;
    cli_json(&cluster, &["default-ttl", "10m", "--platform", "target"]).await;
    import_text(&cluster, &["--platform", "target"], &exported.out).await.assert_says(&["skipped 0 whose keys exist"]);

    let target = client(&cluster, "target").await;
    for ((key, expected), reply) in entries.iter().zip(target.get_many(keys.clone()).await) {
        let found = reply.unwrap().found.unwrap_or_else(|| panic!("{key:?} is missing"));
        assert!(found.value == expected.value && found.content_type == expected.content_type, "{key:?}: {found:?}");
    }

    let imported_expiries = expiry_times(&target, &keys).await;
    assert!(imported_expiries.keys().eq(expiries.keys()));

    for (key, time) in imported_expiries {
        let difference = time.duration_since(expiries[&key]).unwrap_or_else(|earlier| earlier.duration());
        assert!(difference < Duration::from_secs(15), "{key:?}: {difference:?}");
    }

    for tag in ["red", "two words"] {
        let mut listed = target.keys(&Selection::Tag(tag.to_owned()), None, 10_000).await.unwrap().keys;
        let mut expected = keys[..tagged.len()].to_vec();

        listed.sort();
        expected.sort();
        assert_eq!(listed, expected);
    }
}

#[tokio::test]
async fn an_export_continues_at_the_node_to_which_its_partitions_move() {
    let mut cluster = one_node("--replicas 1").await;
    fill(&client(&cluster, SOURCE).await, &sample_entries()).await;

    let export = StalledExport::start(&cluster).await;
    spawn(&mut cluster, SOURCE, "b", "--partitions 8");
    cluster.wait_ready(READY).await;
    cluster.take("a").drain(READY).await;

    let exported = export.resume().await;
    assert_eq!(exported.code, Some(0), "{}", exported.err);
    import_text(&cluster, &[], &exported.out).await.assert_says(&[&format!("skipped {ENTRIES} whose keys exist")]);
}

#[tokio::test]
async fn an_export_fails_if_a_partition_restarts_empty_and_its_output_is_not_imported() {
    let mut cluster = one_node("--replicas 1").await;
    fill(&client(&cluster, SOURCE).await, &sample_entries()).await;

    let export = StalledExport::start(&cluster).await;
    cluster.take("a").kill9();
    spawn(&mut cluster, SOURCE, "b", "--partitions 8");

    let exported = export.resume().await;
    exported.assert_failed(11, &["the export is incomplete", "may have lost data"]);
    import_text(&cluster, &[], &exported.out).await.assert_failed(2, &["truncated"]);
}

#[tokio::test]
async fn an_export_that_begins_after_a_crash_fails_unless_replicas_take_over() {
    for (replicas, code) in [(1, 11), (2, 0)] {
        let mut cluster = Cluster::start();
        let flags = format!("--partitions 8 --replicas {replicas}");
        ["a", "b"].iter().for_each(|name| spawn(&mut cluster, SOURCE, name, &flags));
        wait_for_replicas(&cluster, replicas).await;

        // Most partitions stay empty.
        fill(&client(&cluster, SOURCE).await, &sample_entries()[..3]).await;
        cluster.take("b").kill9();

        let exported = run_cli(&cluster, &["export", "-", "--timeout", "10s"]).await;
        assert_eq!(exported.code, Some(code), "{}", exported.err);
    }
}

#[tokio::test]
async fn an_export_writes_the_target_of_a_link_and_keeps_its_owner_and_mode() {
    let cluster = one_node("").await;
    let folder = tempfile::tempdir().unwrap();
    let (link, target) = (folder.path().join("link"), folder.path().join("target"));
    let export = ["export", link.to_str().unwrap()];

    symlink("target", &link).unwrap();
    cli_json(&cluster, &export).await;
    assert!(link.is_symlink() && target.is_file());

    // Only root can give the file away.
    let _ = chown(&target, Some(1234), Some(1234));
    std::fs::set_permissions(&target, PermissionsExt::from_mode(0o640)).unwrap();
    let access = || target.metadata().map(|file| (file.uid(), file.gid(), file.mode())).unwrap();
    let before = access();

    cli_json(&cluster, &export).await;
    assert_eq!(access(), before);
}

#[tokio::test]
async fn a_value_over_the_max_payload_stops_an_import_before_its_first_write() {
    let options = ServerOptions { extra: "max_payload: 64KB".to_owned(), ..ServerOptions::default() };
    let mut cluster = Cluster::new(NatsServer::start_with(options), []);
    spawn(&mut cluster, SOURCE, "a", "--partitions 8");
    cluster.wait_ready(READY).await;

    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(path, format!("{{\"key\":\"a\",\"value\":1}}\n{}", lines_of_24_mb())).unwrap();

    run_cli(&cluster, &["import", path]).await.assert_failed(2, &["after 0 records", "line 2", "max_payload"]);
    assert_eq!(cli_json(&cluster, &["import", path, "--prefix", "a"]).await["imported"], 1);
}

#[tokio::test]
async fn an_export_fails_if_a_replica_that_has_evicted_takes_over() {
    let mut cluster = one_node("--replicas 2").await;
    spawn(&mut cluster, SOURCE, "small", "--partitions 8 --memory 16MiB");
    wait_until_replicated(&cluster).await;
    assert!(import_text(&cluster, &[], &lines_of_24_mb()).await.out.contains("imported 240 records"));

    let export = StalledExport::start(&cluster).await;
    cluster.node("a").kill9();

    export.resume().await.assert_failed(11, &["'small', which has evicted"]);
}

#[tokio::test]
async fn an_export_that_begins_after_a_crash_fails_if_the_replica_has_evicted() {
    let mut cluster = one_node("--replicas 2 --supervise false").await;
    spawn(&mut cluster, SOURCE, "small", "--partitions 8 --memory 16MiB");
    wait_until_replicated(&cluster).await;
    assert!(import_text(&cluster, &[], &lines_of_24_mb()).await.out.contains("imported 240 records"));

    cluster.node("a").kill9();
    run_cli(&cluster, &["export", "-", "--timeout", "10s"])
        .await
        .assert_failed(11, &["'small', which has evicted", "another file"]);
}

#[tokio::test]
async fn an_export_fails_if_an_owner_in_between_has_evicted() {
    let mut cluster = one_node("--replicas 2").await;
    spawn(&mut cluster, SOURCE, "small", "--partitions 8 --memory 16MiB");
    wait_until_replicated(&cluster).await;
    assert!(import_text(&cluster, &[], &lines_of_24_mb()).await.out.contains("imported 240 records"));

    // The export reads a few pages ahead of its output, and must not get one of them from the owner in between.
    let export = StalledExport::start(&cluster).await;
    export.signal(Signal::STOP);

    cluster.take("a").kill9();
    spawn(&mut cluster, SOURCE, "large", "--partitions 8");
    wait_until_replicated(&cluster).await;
    cluster.take("small").drain(READY).await;

    export.signal(Signal::CONT);
    export.resume().await.assert_failed(11, &["'large', which has evicted"]);
}

#[tokio::test]
async fn an_export_of_a_full_cache_fails_if_a_much_smaller_replica_takes_over() {
    let mut cluster = one_node("--replicas 2 --memory 24MiB").await;
    assert!(import_text(&cluster, &[], &lines_of_24_mb()).await.err.contains("the nodes evicted"));

    spawn(&mut cluster, SOURCE, "small", "--partitions 8 --memory 16MiB");
    wait_until_replicated(&cluster).await;

    let export = StalledExport::start(&cluster).await;
    cluster.node("a").kill9();

    export.resume().await.assert_failed(11, &["'small', which has evicted"]);
}

#[tokio::test]
async fn an_export_of_a_full_cache_outlasts_a_drain() {
    let mut cluster = one_node("--replicas 2 --memory 16MiB").await;
    assert!(import_text(&cluster, &[], &lines_of_24_mb()).await.err.contains("the nodes evicted"));

    spawn(&mut cluster, SOURCE, "b", "--partitions 8 --memory 16MiB");
    wait_until_replicated(&cluster).await;

    eventually(READY, "the nodes report a full cache", || async {
        let load = cli_json(&cluster, &["nodes"]).await["load"].clone();
        load[0]["cache"].as_f64().filter(|share| *share > 0.8).ok_or(load)
    })
    .await;

    let export = StalledExport::start(&cluster).await;
    cluster.take("a").drain(READY).await;

    let exported = export.resume().await;
    assert_eq!(exported.code, Some(0), "{}", exported.err);

    for key in run_cli(&cluster, &["keys"]).await.out.lines() {
        assert!(exported.out.contains(&format!(r#"{{"key":"{key}","#)), "{key}");
    }
}

#[tokio::test]
async fn an_export_to_a_descriptor_appends_and_an_empty_export_keeps_a_backup() {
    let cluster = one_node("").await;
    cli_json(&cluster, &["set", "a", "1"]).await;

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("backup.jsonl");
    let file = path.to_str().unwrap();
    let lines = || std::fs::read_to_string(&path).unwrap().lines().count();
    cli_json(&cluster, &["export", file]).await;

    for descriptor in ["/dev/stdout", "/dev/fd/1"] {
        let appended = std::fs::File::options().append(true).open(&path).unwrap();
        let mut export = cli_command(&cluster, &["export", descriptor]);
        assert!(export.stdout(appended).output().unwrap().status.success());
    }
    assert_eq!(lines(), 9);

    run_cli(&cluster, &["export", file, "--prefix", "typo"]).await.assert_failed(11, &["no keys", "--allow-empty"]);
    assert_eq!(lines(), 9);

    cli_json(&cluster, &["export", file, "--prefix", "typo", "--allow-empty"]).await;
    cli_json(&cluster, &["export", file, "--prefix", "typo"]).await;
    assert_eq!(lines(), 2);

    for other_content in [&br#"{"key":"a","value":1}"#[..], b"\x1f\x8b"] {
        std::fs::write(&path, other_content).unwrap();
        assert_eq!(run_cli(&cluster, &["export", file, "--prefix", "typo"]).await.code, Some(11));
    }

    #[cfg(target_os = "linux")]
    {
        let held = std::fs::File::options().append(true).open(&path).unwrap();
        let descriptor = format!("/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&held));

        assert_eq!(run_cli(&cluster, &["export", &descriptor]).await.code, Some(0));
        assert!(std::fs::read(&path).unwrap().starts_with(b"\x1f\x8b{"));
    }

    // As after `> FILE 2>&1`.
    let shared = std::fs::File::create(&path).unwrap();
    let mut export = cli_command(&cluster, &["export", "/dev/stdout"]);
    assert!(export.stdout(shared.try_clone().unwrap()).stderr(shared).status().unwrap().success());
    assert!(std::fs::read_to_string(&path).unwrap().starts_with(r#"{"nats_ring_export":1"#));

    let misnamed = run_cli(&cluster, &["export", &format!("{file}.gz")]).await;
    assert!(misnamed.code == Some(0) && misnamed.err.contains("an export is plain text"), "{misnamed:?}");
}

#[tokio::test]
async fn an_export_neither_renews_a_sliding_ttl_nor_counts_as_a_read() {
    let cluster = one_node("").await;
    cli_json(&cluster, &["default-ttl", "1h", "--sliding"]).await;

    let line = r#"{"key":"session","value":1,"tags":["ring:sliding"],"ttl":600}"#;
    import_text(&cluster, &[], line).await.assert_says(&["imported 1 records"]);

    let exported = run_cli(&cluster, &["export", "-"]).await;
    assert_eq!(exported.documents()[1]["tags"], json!(["ring:sliding"]));
    assert_eq!(cluster.get(0, "/stats").await.unwrap().json()["cache"]["hits"], 0);

    let cache = client(&cluster, SOURCE).await;
    let ttl = async || cache.inspect("session".into()).await.unwrap().found.unwrap().remaining_ttl.unwrap();
    assert!(ttl().await <= Duration::from_secs(600));

    eventually(READY, "a read renews the imported entry", || async {
        cache.get("session".into()).await.unwrap();
        (ttl().await > Duration::from_secs(600)).then_some(()).ok_or("not yet")
    })
    .await;
}

#[tokio::test]
async fn an_import_keeps_existing_keys_unless_asked_and_a_bad_file_changes_nothing() {
    let cluster = one_node("").await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("entries.jsonl");
    let file = path.to_str().unwrap();
    let value_of = async |key| run_cli(&cluster, &["get", key]).await.out.trim().to_owned();

    let many = String::from_iter((0..3000).map(|number| format!("{{\"key\":\"k{number}\",\"value\":0}}\n")));
    std::fs::write(&path, many + "{\"key\":\"a\",\"valeu\":1}").unwrap();
    run_cli(&cluster, &["import", file]).await.assert_failed(2, &["after 0 records", "line 3001", "`valeu`"]);
    assert_eq!(run_cli(&cluster, &["count"]).await.out, "0\n");

    let lines = [
        r#"{"key":"a","value":1}"#,
        r#"{"key":"b","value":2}"#,
        r#"{"key":"b","value":3}"#,
        r#"{"key":"old","value":4,"expires_at":"2001-01-01T00:00:00Z"}"#,
    ];
    std::fs::write(&path, lines.join("\r\n")).unwrap();
    cli_json(&cluster, &["set", "a", "0"]).await;

    let report = cli_json(&cluster, &["import", file]).await;
    assert_eq!(report, json!({ "imported": 1, "existing": 2, "expired": 1, "evicted": 0 }));
    assert_eq!([value_of("a").await, value_of("b").await, value_of("old").await], ["0", "2", ""]);

    cli_json(&cluster, &["import", file, "--overwrite", "--prefix", "b"]).await;
    assert_eq!([value_of("a").await, value_of("b").await], ["0", "3"]);

    assert_eq!(cli_json(&cluster, &["export", file, "--prefix", "a"]).await, json!({ "exported": 1 }));
    assert_eq!(std::fs::read_to_string(&path).unwrap().lines().nth(1), Some(r#"{"key":"a","value":0}"#));
    assert_eq!(folder.path().read_dir().unwrap().count(), 1);
}

#[tokio::test]
async fn an_export_fails_on_a_closed_pipe_and_an_import_on_evictions() {
    let cluster = one_node("--memory 16MiB").await;

    let imported = import_text(&cluster, &[], &lines_of_24_mb()).await;
    assert_eq!(imported.code, Some(11), "{}", imported.err);
    assert!(imported.out.contains("imported 240 records") && imported.err.contains("the nodes evicted"));

    let mut export = StalledExport::start(&cluster).await;
    export.process.stdout.take();
    export.resume().await.assert_failed(1, &["cannot write to standard output"]);
}

#[tokio::test]
async fn neither_command_reads_or_writes_a_backing_database() {
    let folder = tempfile::tempdir().unwrap();
    let database = rusqlite::Connection::open(folder.path().join("notes.db")).unwrap();
    database
        .execute_batch("create table note(id text primary key, body text); insert into note values ('1', 'row')")
        .unwrap();

    let config = folder.path().join("ring.toml");
    let store = "prefix = 'note:'\ntable = 'note'\nkey = 'id'\nvalue = 'body'\nmode = 'write-through'";
    std::fs::write(&config, format!("[store]\nurl = 'sqlite:{}/notes.db'\n{store}", folder.path().display())).unwrap();
    let cluster = one_node(&format!("--config {}", config.display())).await;

    assert_eq!(run_cli(&cluster, &["export", "-"]).await.documents()[1], json!({ "exported_records": 0 }));

    let lines = "{\"key\":\"note:1\",\"value\":\"file\"}\n{\"key\":\"note:2\",\"value\":\"file\"}";
    import_text(&cluster, &[], lines).await.assert_says(&["imported 2 records"]);
    run_cli(&cluster, &["get", "note:2"]).await.assert_says(&["file"]);

    cluster.node("a").drain(READY).await;
    let rows = database.query_row("select group_concat(id || body) from note", [], |row| row.get::<_, String>(0));
    assert_eq!(rows.unwrap(), "1row");
}

#[tokio::test]
async fn both_commands_work_with_the_permissions_of_a_routing_client() {
    let extra = include_str!("../../../nats/permissions.conf").to_owned();
    let mut cluster = Cluster::new(NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() }), []);
    let node_login = "--nats-user node --nats-password change-me-node --nats-inbox-prefix _INBOX_node";
    spawn(&mut cluster, SOURCE, "a", &format!("--partitions 8 {node_login}"));
    cluster.wait_ready(READY).await;

    let login = ["--nats-user", "router", "--nats-password", "change-me-router", "--nats-inbox-prefix", "_INBOX_app"];
    let line = r#"{"key":"a","value":1}"#;
    import_text(&cluster, &login, line).await.assert_says(&["imported 1 records"]);

    let exported = run_cli(&cluster, &[&["export", "-"], &login[..]].concat()).await;
    assert_eq!((exported.code, exported.out.lines().nth(1)), (Some(0), Some(line)), "{}", exported.err);
}

#[tokio::test]
async fn both_commands_work_on_a_slow_link() {
    let cluster = one_node("").await;
    fill(&client(&cluster, SOURCE).await, &sample_entries()[..800]).await;

    let proxy = Proxy::to(cluster.server.port()).await;
    proxy.set_bandwidth(Some(MBIT));
    let slow = |arguments: &[&str]| program(&[arguments, &["--nats", &proxy.url(), "--json"]].concat());

    let exported = finish(slow(&["export", "-"]), "").await;
    assert_eq!(exported.documents().last(), Some(&json!({ "exported_records": 800 })), "{}", exported.err);

    let report: Vec<Value> = finish(slow(&["import", "-", "--overwrite"]), &exported.out).await.documents();
    assert_eq!(report[0]["imported"], 800);
}

#[tokio::test]
async fn values_with_the_keys_that_serde_json_uses_internally_survive_a_merge_an_export_and_an_import() {
    const PUT: &str = r#"{"$serde_json::private::RawValue":"1","n":{"$serde_json::private::Number":"2"}}"#;
    const PATCH: &str = r#"{"m":[{"$serde_json::private::RawValue":1.10}]}"#;

    let cluster = one_node("").await;
    let http = Http::with_limit(READY);
    let url = cluster.nodes[0].url("/v1/keys/k").await;
    let merged = format!("{},{}", PUT.trim_suffix('}'), PATCH.trim_prefix('{'));

    let put = http.request(Method::PUT, &url, Some(PUT.into())).await.unwrap();
    assert_eq!(put.status, 201, "{}", put.text());

    let merge = finish(cli_command(&cluster, &["merge", "k", PATCH]), "").await;
    assert_eq!(merge.code, Some(0), "{}", merge.err);

    let export = finish(cli_command(&cluster, &["export", "-"]), "").await;
    assert!(export.out.contains(&merged), "{}{}", export.out, export.err);

    assert!(http.delete(&url).await.unwrap().status < 300);
    let import = import_text(&cluster, &[], &export.out).await;
    assert_eq!(import.code, Some(0), "{}", import.err);

    assert_eq!(http.get(&url).await.unwrap().text(), merged);
    assert_eq!(finish(cli_command(&cluster, &["get", "k"]), "").await.out.trim_end(), merged);
    assert_eq!(finish(cli_command(&cluster, &["mget", "k"]), "").await.out.trim_end(), format!("k\t{merged}"));
}
