//! Runs the binary against NATS servers that require authentication: every login method, TLS, and `nats` CLI contexts.
//!
//! An accepted configuration must produce a ready node. A rejected one is checked by its exit code and final error
//! line. The logs are searched for leaked secrets.
#![allow(clippy::unwrap_used)]

use crate::cli as nats_programs;
use crate::common;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use common::cli::PROGRAM;
use common::identity::{Authority, Identity, Operator};
use common::nats_server::{NatsServer, ServerOptions};
use common::node::NodeProcess;
use nkeys::KeyPair;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(30);
const SECRET: &str = "s3cr3t-w0rd";

fn server(extra: &str) -> NatsServer {
    NatsServer::start_with(ServerOptions { extra: extra.to_owned(), ..ServerOptions::default() })
}

fn host(server: &NatsServer) -> String {
    format!("127.0.0.1:{}", server.port())
}

/// Spawns the binary with these arguments. It reads `nats` contexts from `home`.
fn program(home: &Path, arguments: &[&str]) -> NodeProcess {
    let mut command = Command::new(PROGRAM);
    command.args(["--http", ":0"]).args(arguments);

    // Log verbosely, to expose any secret that could leak.
    command
        .env("XDG_CONFIG_HOME", home)
        .env("HOME", home)
        .env("RUST_LOG", "debug,async_nats=trace,async_nats::connector=trace")
        .env("NATS_RING_WAIT", "5s");

    NodeProcess::spawn_command("node-1", command)
}

async fn accepted(home: &Path, arguments: &[&str]) {
    let node = program(home, arguments);
    node.wait_ready(LIMIT).await;
    no_secret(&node);
}

/// Asserts that the process exits with `code` and that its error line contains every string in `says`. Returns that
/// line.
async fn refused(home: &Path, arguments: &[&str], code: i32, says: &[&str]) -> String {
    let node = program(home, arguments);
    let found = node.wait_exit(LIMIT).await.unwrap();
    let line = node.wait_log("nats-ring: ", LIMIT).await;
    assert_eq!(found, code, "{arguments:?}: {}", node.log());

    for text in says {
        assert!(line.contains(text), "{arguments:?}: '{text}' is not in: {line}");
    }

    no_secret(&node);
    line
}

fn no_secret(node: &NodeProcess) {
    assert!(!node.log().contains(SECRET), "a secret was logged: {}", node.log());
}

fn nowhere() -> TempDir {
    tempfile::tempdir().unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn written(folder: &TempDir, name: &str, content: &str) -> PathBuf {
    let file = folder.path().join(name);
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(&file, content).unwrap();

    file
}

#[tokio::test]
async fn user_and_password_work_as_flags_and_in_the_url_and_a_wrong_password_ends_with_code_4() {
    let home = nowhere();
    let server = server(&format!("authorization {{ user: ring, password: {SECRET:?} }}"));
    let plain = server.url();
    let in_url = format!("nats://ring:{SECRET}@{}", host(&server));

    accepted(home.path(), &["--nats", &plain, "--nats-user", "ring", "--nats-password", SECRET]).await;
    accepted(home.path(), &["--nats", &in_url]).await;

    let wrong = format!("{SECRET}-not");
    let arguments = ["--nats", &plain, "--nats-user", "ring", "--nats-password", &wrong];
    refused(home.path(), &arguments, 4, &["rejected the credentials (user and password)"]).await;

    let wrong = format!("nats://ring:{SECRET}-not@{}", host(&server));
    refused(home.path(), &["--nats", &wrong], 4, &["rejected the credentials", &host(&server)]).await;
    refused(home.path(), &["--nats", &plain], 4, &["rejected the credentials (none)"]).await;
}

#[tokio::test]
async fn a_token_works_as_a_flag_and_in_the_url_and_a_wrong_one_ends_with_code_4() {
    let home = nowhere();
    let server = server(&format!("authorization {{ token: {SECRET:?} }}"));
    accepted(home.path(), &["--nats", &server.url(), "--nats-token", SECRET]).await;
    accepted(home.path(), &["--nats", &format!("nats://{SECRET}@{}", host(&server))]).await;

    let wrong = format!("{SECRET}-not");
    refused(home.path(), &["--nats", &server.url(), "--nats-token", &wrong], 4, &["credentials (token)"]).await;
}

#[tokio::test]
async fn an_nkey_seed_works_and_an_unknown_or_corrupt_one_is_rejected() {
    let home = nowhere();
    let known = KeyPair::new_user();
    let stranger = KeyPair::new_user();
    let server = server(&format!("authorization {{ users: [ {{ nkey: {} }} ] }}", known.public_key()));
    let seed = known.seed().unwrap();
    let file = written(&home, "ring.nk", &format!("# the ring's\n{seed}\n"));
    let node = program(home.path(), &["--nats", &server.url(), "--nats-nkey", "~/ring.nk"]);

    node.wait_ready(LIMIT).await;
    assert!(!node.log().contains(&seed));

    let other = written(&home, "other.nk", &stranger.seed().unwrap());
    refused(home.path(), &["--nats", &server.url(), "--nats-nkey", text(&other)], 4, &["credentials (nkey seed)"])
        .await;

    let broken_seed = seed.replace('A', "B");
    let broken = written(&home, "broken.nk", &broken_seed);
    for (file, says) in [(broken, "no valid NKey seed"), (home.path().join("absent.nk"), "cannot read")] {
        let line = refused(home.path(), &["--nats", &server.url(), "--nats-nkey", text(&file)], 2, &[says]).await;
        assert!(line.contains(text(&file)) && !line.contains(&broken_seed[..20]), "{line}");
    }

    assert!(file.is_file());
}

#[tokio::test]
async fn a_creds_file_works_in_operator_mode_and_a_foreign_or_unreadable_one_is_rejected() {
    let home = nowhere();
    let operator = Operator::new();
    let server = server(&operator.server_lines);
    let own = home.path().join("own.creds");
    let strange = home.path().join("strange.creds");

    operator.creds(&own);
    Operator::new().creds(&strange);
    accepted(home.path(), &["--nats", &server.url(), "--nats-creds", text(&own)]).await;
    refused(home.path(), &["--nats", &server.url(), "--nats-creds", text(&strange)], 4, &["credentials (creds file)"])
        .await;

    let broken = written(&home, "broken.creds", &format!("{SECRET}\n"));
    for file in [broken, home.path().join("absent.creds"), home.path().to_owned()] {
        let arguments = ["--nats", &server.url(), "--nats-creds", text(&file)];
        refused(home.path(), &arguments, 2, &["cannot use credentials file", text(&file)]).await;
    }
}

#[tokio::test]
async fn a_private_ca_is_trusted_only_when_configured() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let other = Authority::new("theirs");
    let server = server(&authority.server_tls(""));
    let tls = format!("tls://{}", host(&server));

    accepted(home.path(), &["--nats", &server.url(), "--nats-ca", text(&authority.file)]).await;
    accepted(home.path(), &["--nats", &tls, "--nats-ca", text(&authority.file)]).await;

    let wrong = ["--nats", &server.url(), "--nats-ca", text(&other.file)];
    refused(home.path(), &wrong, 3, &["TLS with", "certificate", "--nats-ca"]).await;
    refused(home.path(), &["--nats", &tls], 3, &["TLS with", "certificate"]).await;

    let elsewhere = format!("tls://localhost:{}", server.port());
    let arguments = ["--nats", &elsewhere, "--nats-ca", text(&authority.file)];
    refused(home.path(), &arguments, 3, &["TLS with", "localhost"]).await;
}

#[tokio::test]
async fn a_host_name_does_not_make_tls_mandatory() {
    let home = nowhere();
    let server = server("");

    accepted(home.path(), &["--nats", &format!("nats://localhost:{}", server.port())]).await;
}

#[tokio::test]
async fn a_plaintext_server_is_rejected_when_tls_is_required() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let server = server("");
    let arguments = ["--nats", &server.url(), "--nats-ca", text(&authority.file), "--wait", "1s"];

    refused(home.path(), &arguments, 3, &["TLS with", "the server has no TLS"]).await;
    refused(home.path(), &["--nats", &format!("tls://{}", host(&server))], 3, &["TLS with"]).await;
}

#[tokio::test]
async fn a_client_certificate_is_presented_when_the_server_requires_one() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let other = Authority::new("theirs");
    let server = server(&authority.server_tls("verify: true"));
    let own = authority.issue("node-1");
    let strange = other.issue("node-1");
    let url = server.url();
    let ca = text(&authority.file);

    let shows = |identity: &Identity| {
        let Identity { certificate, key } = identity;
        ["--nats", &url, "--nats-ca", ca, "--nats-cert", text(certificate), "--nats-key", text(key)].map(str::to_owned)
    };

    accepted(home.path(), &shows(&own).each_ref().map(String::as_str)).await;

    // Some editors save files with a byte order mark.
    let marked = authority.issue("node-2");
    for file in [&marked.certificate, &marked.key] {
        std::fs::write(file, format!("\u{feff}{}", std::fs::read_to_string(file).unwrap())).unwrap();
    }

    accepted(home.path(), &shows(&marked).each_ref().map(String::as_str)).await;
    refused(home.path(), &["--nats", &url, "--nats-ca", ca], 3, &["TLS with", "ertificate"]).await;
    refused(home.path(), &shows(&strange).each_ref().map(String::as_str), 3, &["TLS with"]).await;
}

#[tokio::test]
async fn tls_first_connects_to_a_server_that_requires_the_handshake_first() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let server = server(&authority.server_tls("handshake_first: true"));
    let ca = &authority.file;

    accepted(home.path(), &["--nats", &server.url(), "--nats-ca", text(ca), "--nats-tls-first"]).await;
    let arguments = ["--nats", &server.url(), "--nats-ca", text(ca), "--wait", "1s"];
    refused(home.path(), &arguments, 3, &[&host(&server), "--nats-tls-first"]).await;
}

#[tokio::test]
async fn tls_first_names_the_setting_that_the_server_lacks() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let server = server(&authority.server_tls(""));

    let arguments = ["--nats", &server.url(), "--nats-ca", text(&authority.file), "--nats-tls-first", "--wait", "1s"];
    refused(home.path(), &arguments, 3, &["lacks handshake_first"]).await;
}

#[tokio::test]
async fn a_node_waits_for_a_tls_server_that_is_full_and_names_its_limit() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let server = server(&format!("{}\nmax_connections: 3", authority.server_tls("")));
    let url = server.url();
    let arguments = ["--nats", &url, "--nats-ca", text(&authority.file)];

    let occupant = program(home.path(), &arguments);
    occupant.wait_ready(LIMIT).await;
    refused(home.path(), &[&arguments[..], &["--wait", "1s"]].concat(), 3, &["max_connections"]).await;

    let waiter = program(home.path(), &[&arguments[..], &["--wait", "30s"]].concat());
    waiter.wait_log("waiting for NATS", LIMIT).await;

    occupant.drain(LIMIT).await;
    waiter.wait_ready(LIMIT).await;
}

#[tokio::test]
async fn unusable_tls_files_are_reported() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let own = authority.issue("node-1");
    let empty = written(&home, "empty.pem", "nothing\n");
    let absent = home.path().join("absent.pem");
    let certificate = text(&own.certificate);
    let key = text(&own.key);

    for (arguments, says) in [
        (vec!["--nats-ca", text(&absent)], text(&absent)),
        (vec!["--nats-ca", text(&empty)], "contains no certificate"),
        (vec!["--nats-cert", certificate, "--nats-key", text(&absent)], text(&absent)),
        (vec!["--nats-cert", certificate, "--nats-key", certificate], "contains no private key"),
        (vec!["--nats-cert", key, "--nats-key", key], "contains no certificate"),
        (vec!["--nats-cert", certificate], "set both nats-cert and nats-key"),
        (vec!["--nats-inbox-prefix", "_INBOX.>"], "without wildcards"),
    ] {
        refused(home.path(), &arguments, 2, &[says]).await;
    }
}

/// Writes a context with the `nats` CLI.
fn add_context(home: &Path, arguments: &[&str]) {
    let mut command = Command::new(nats_programs::nats_cli());
    command.args(["context", "add"]).args(arguments).env("XDG_CONFIG_HOME", home).env("HOME", home);

    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn a_nats_cli_context_supplies_server_credentials_and_tls() {
    let home = nowhere();
    let authority = Authority::new("ours");
    let lines = format!("authorization {{ user: ring, password: {SECRET:?} }}\n");
    let server = server(&(lines + &authority.server_tls("handshake_first: true")));

    std::fs::copy(&authority.file, home.path().join("ca.pem")).unwrap();
    let url = server.url();
    let file = home.path().join("ca.pem");
    let ca = text(&file);
    let all = ["--server", &url, "--user", "ring", "--password", SECRET, "--tlsca", ca, "--tlsfirst"];

    add_context(home.path(), &[&["prod", "--inbox-prefix", "_INBOX.ring"], &all[..]].concat());
    accepted(home.path(), &["--context", "prod"]).await;

    // A hand-edited context may use `~` in paths.
    let file = home.path().join("nats/context/prod.json");
    let edited = std::fs::read_to_string(&file).unwrap().replace(ca, "~/ca.pem");
    std::fs::write(&file, edited).unwrap();
    accepted(home.path(), &["--context", "prod"]).await;

    // Flags override the context. A login flag replaces all of the context's credentials.
    let arguments = ["--context", "prod", "--nats-token", "wrong"];
    refused(home.path(), &arguments, 4, &["rejected the credentials (token)"]).await;

    let arguments = ["--context", "prod", "--nats", "nats://127.0.0.1:9", "--wait", "0s"];
    refused(home.path(), &arguments, 3, &["127.0.0.1:9"]).await;
}

#[tokio::test]
async fn the_selected_context_is_not_used_unless_it_is_named() {
    let home = nowhere();
    let server = server("");
    let arguments = ["other", "--server", "nats://127.0.0.1:9", "--select"];

    add_context(home.path(), &arguments);
    accepted(home.path(), &["--nats", &server.url()]).await;
    refused(home.path(), &["--context", "other", "--wait", "0s"], 3, &["127.0.0.1:9"]).await;
}

#[tokio::test]
async fn unusable_contexts_are_rejected_with_the_reason() {
    let home = nowhere();
    let context = |name: &str, content: &str| drop(written(&home, &format!("nats/context/{name}.json"), content));
    for (name, content, says) in [
        ("socks", r#"{"socks_proxy": "socks5://a"}"#, "socks_proxy is not supported"),
        ("nsc", r#"{"nsc": "nsc://o/a/u"}"#, "nsc generate creds"),
        ("op", r#"{"creds": "op://vault/item"}"#, "--nats-creds"),
        ("domain", r#"{"jetstream_domain": "hub"}"#, "jetstream_domain is not supported"),
        ("broken", &format!(r#"{{"password": "{SECRET}", "url": }}"#), "invalid JSON (line 1"),
        ("number", &format!(r#"{{"password": "{SECRET}", "url": 7}}"#), "wrong type"),
        ("half", r#"{"cert": "a.pem"}"#, "set both nats-cert and nats-key"),
    ] {
        context(name, content);
        refused(home.path(), &["--context", name], 2, &[says]).await;
    }

    refused(home.path(), &["--context", "absent"], 2, &["'absent'", "absent.json", "nats context ls"]).await;
    refused(home.path(), &["--context", "../socks"], 2, &["expected a context name"]).await;
}
