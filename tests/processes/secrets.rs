//! Secrets reach the node from every supported source, never appear in its output, and are never dropped silently.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::Method;
use nats_ring::sql::Database;
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::common::http::Http;
use crate::common::identity::Operator;
use crate::common::nats_server::{NatsServer, ServerOptions};
use crate::common::node::NodeProcess;
use crate::effective_settings::{Home, Run};

const LIMIT: Duration = Duration::from_secs(60);
const SECRET: &str = "s3cret";

fn server(extra: &str) -> NatsServer {
    NatsServer::start_with(ServerOptions { extra: extra.to_owned(), ..ServerOptions::default() })
}

fn node(home: &Home, server: &NatsServer, arguments: &[&str], variables: &[(&str, &str)]) -> NodeProcess {
    let mut command = home.command(arguments, variables);
    command.env("NATS_RING_NATS", server.url()).env("NATS_RING_HTTP", ":0").env("NATS_RING_PARTITIONS", "2");
    NodeProcess::spawn_command("node-1", command)
}

/// Asserts that a node refuses to start, with a message that contains `says` but not the secret.
async fn assert_refused(node: NodeProcess, says: &str) {
    let code = node.wait_exit(LIMIT).await;
    let log = node.log();
    assert!(code == Some(2) && log.contains(says) && !log.contains(SECRET), "{says}: {code:?}: {log}");
}

/// Asserts that a command logs in: it gets as far as finding that the ring does not exist.
#[track_caller]
fn assert_logs_in(home: &Home, server: &NatsServer, arguments: &[&str], variables: &[(&str, &str)]) -> Run {
    let command = ["get", "k", "--timeout", "60s", "--platform", "absent", "--nats", &server.url()];
    let run = home.run(&[&command, arguments].concat(), &[variables, &[("RUST_LOG", "trace")]].concat());
    assert!(run.code == Some(12) && !run.err.contains(SECRET), "{arguments:?}: {run:?}");

    run
}

async fn status_with_token(node: &NodeProcess, token: &str) -> u16 {
    let url = node.url("/stats").await;
    let header = format!("Bearer {token}");
    Http::new().request_with(Method::GET, &url, &[("authorization", &header)], None).await.unwrap().status
}

/// The form in which `nats context add --embed` stores a file.
fn embedded(contents: &str) -> String {
    format!("data:;base64,{}", BASE64_STANDARD.encode(contents))
}

#[tokio::test]
async fn a_null_secret_in_a_settings_file_is_an_error() {
    let home = Home::new();
    let server = server("");
    for (name, text, says) in [
        ("r.yaml", "node: a\nhttp-token: #s3cret", "line 2: http-token has no value"),
        ("r.yaml", "http-token: &s3cret", "http-token has no value"),
        ("r.yaml", "http-token:", "http-token has no value"),
        ("r.yaml", "nats-token: ~", "nats-token has no value"),
        ("r.yaml", "http-token-file:", "http-token-file has no value"),
        ("r.yaml", "http-user: a\nhttp-password: |\n", "http-password has no value"),
        ("r.yaml", "http-user: a\nhttp-password: !s3cret", "starts with '!' in quotes"),
        ("r.json", "{\n\"nats-password\": null}", "line 2: nats-password has no value"),
    ] {
        home.write(name, text);
        assert_refused(node(&home, &server, &["--config", name], &[]), says).await;
    }
}

#[tokio::test]
async fn errors_in_a_settings_file_do_not_quote_a_secret() {
    let home = Home::new();
    let server = server("");
    let store = |url: &str| format!("store: {{url: '{url}', table: t, key: k}}");

    for (name, text, says) in [
        ("r.yaml", "http-token:s3cret", "a space must follow each colon"),
        ("r.yaml", "{http-token:s3cret}", "line 1: unknown key"),
        ("r.yaml", "{http-token: a,s3cret}", "line 1: unknown key"),
        ("r.yaml", "http-token: {{s3cret}}", "in quotes"),
        ("r.yaml", "http-token: [s3cret]", "must be a single value"),
        ("r.yaml", "http-token: *s3cret", "line 1: invalid YAML"),
        ("r.yaml", "node: a\n  http-token:s3cret", "invalid node"),
        ("r.yaml", "store: postgres://app:s3cret@db/shop", "store must be a table"),
        ("r.yaml", &store("host=db password=s3cret"), "not a database URL"),
        ("r.yaml", &store("mysql://db/shop?password=a@s3cret"), "not a database URL"),
        ("r.yaml", &store("postgres://db/shop?password=a&s3cret=b"), "unknown option"),
        ("r.toml", "http-token = s3cret", "line 1: invalid TOML"),
        ("r.toml", "http-token = \"a\ns3cret\"", "invalid TOML"),
        ("r.toml", "otlp = 'https://ann:s3cret@collector'", "invalid otlp"),
        ("r.json", "\"s3cret\"", "expected keys and values"),
    ] {
        home.write(name, text);
        assert_refused(node(&home, &server, &["--config", name], &[]), says).await;
    }
}

#[tokio::test]
async fn errors_in_flags_do_not_quote_a_secret() {
    let home = Home::new();
    let server = server("");
    let pem = "-----BEGIN PRIVATE KEY-----\ns3cret\n";
    let seed = KeyPair::new_user().seed().unwrap();

    for (arguments, says) in [
        (&["--nats-password", "-s3cret"][..], "--nats-password=VALUE"),
        (&["--nats-password", "-5s3cret"], "--nats-password=VALUE"),
        (&["--http-token", "two", "s3cret"], "in quotes"),
        (&["status", "--nats-token=two", "s3cret"], "in quotes"),
        (&["--http-token s3cret"], "'--http-token …'"),
        (&["NATS_RING_HTTP_TOKEN=s3cret"], "'NATS_RING_HTTP_TOKEN=…'"),
        (&["status", "nats://ann:s3cret@host"], "'nats://…@host'"),
        (&["status", "--platform", "nats://ann:s3cret@host"], "'nats://…@host'"),
        (&["--context", "nats://ann:s3cret@host"], "expected a context name"),
        (&["--config", r#"{"http-token": "s3cret"}"#], "must end in .toml"),
        (&["--http-token-file", "s3cret"], "cannot use http-token-file"),
        (&[&format!("--nats-creds={pem}")], "not its contents"),
        (&["--nats-nkey", &seed], "not its contents"),
        (&["--nats-nkey", &format!("{seed}typo")], "not its contents"),
        (&["--http-cert", "a.pem", &format!("--http-key={pem}")], "not its contents"),
        (&["config", "--nats", "nats://ann:s3cret,tail@host"], "write ',' as %2C"),
        (&["config", "--nats", "nats://s3cret,more,tail@host"], "write ',' as %2C"),
        (&["config", "--nats", "nats://s3cret/tail@host"], "'/' as %2F"),
    ] {
        assert_refused(node(&home, &server, arguments, &[]), says).await;
    }
}

#[test]
fn help_shows_no_value_of_a_variable() {
    let home = Home::new();
    let help = home.run(&["--help"], &[]).out;
    let names = help.split("[env: ").skip(1).map(|rest| rest.split(']').next().unwrap());
    let variables: Vec<_> = names.map(|name| (name, SECRET)).collect();
    assert!(variables.len() > 40, "{help}");

    for command in ["--help", "-h", "help serve", "config --help", "bench --help", "dev -help", "completion zsh"] {
        let run = home.run(&command.split(' ').collect::<Vec<_>>(), &variables);
        assert!(run.code == Some(0) && !format!("{run:?}").contains(SECRET), "{command}: {run:?}");
    }
}

#[test]
fn a_database_is_named_without_any_part_of_its_password() {
    for (url, name) in [
        ("postgres://db/shop?user=app&password=s3cret@s3cret", "postgres://db/shop"),
        ("postgres://app@db/shop?password=s3cret@s3cret", "postgres://app@db/shop"),
        ("postgres://app:s3cret?s3cret@db/shop", "postgres://…"),
    ] {
        let database = Database::at(url, 1).unwrap();
        assert_eq!((database.to_string().as_str(), format!("{database:?}").contains(SECRET)), (name, false));
    }
}

#[tokio::test]
async fn secrets_are_read_from_files() {
    let home = Home::new();
    let server = server(&format!("authorization {{ user: ann, password: {SECRET:?} }}"));
    home.write("secret", &format!("\u{feff}{SECRET}\r\n"));
    home.write("ring.yaml", "nats-user: ann\nnats-password-file: ~/secret");
    let started = node(&home, &server, &["--config", "ring.yaml"], &[("NATS_RING_HTTP_TOKEN_FILE", "secret")]);
    started.wait_ready(LIMIT).await;
    assert_eq!((status_with_token(&started, "wrong").await, status_with_token(&started, SECRET).await), (401, 200));
    assert!(!started.log().contains(SECRET), "{}", started.log());
    assert_logs_in(&home, &server, &["--nats-user", "ann"], &[("NATS_RING_NATS_PASSWORD_FILE", "secret")]);

    home.write("empty", "\n");
    for (variables, says) in [
        (&[("NATS_RING_HTTP_TOKEN_FILE", "empty")][..], "the file is empty"),
        (&[("NATS_RING_HTTP_PASSWORD_FILE", "absent")], "cannot use http-password-file"),
        (&[("NATS_RING_NATS_TOKEN_FILE", "secret"), ("NATS_RING_NATS_TOKEN", "other")], "a different secret"),
    ] {
        assert_refused(node(&home, &server, &[], variables), says).await;
    }
}

#[tokio::test]
async fn an_empty_secret_in_the_environment_gets_a_warning() {
    let home = Home::new();
    let server = server("");

    // The empty variable does not hide the file's token, which keeps its leading zero.
    home.write("ring.yaml", "http-token:\n  0123");
    let variables = [("NATS_RING_HTTP_TOKEN", ""), ("NATS_RING_NATS_TOKEN", ""), ("NATS_RING_HTTP_KEY_FILE", "a")];
    let started = node(&home, &server, &["--config", "ring.yaml"], &variables);

    started.wait_ready(LIMIT).await;
    assert_eq!((status_with_token(&started, "123").await, status_with_token(&started, "0123").await), (401, 200));

    for warning in ["HTTP_TOKEN is set but empty", "NATS_TOKEN is set but empty", "did you mean NATS_RING_HTTP_KEY?"] {
        assert!(started.log().contains(warning), "{warning}: {}", started.log());
    }

    let command = assert_logs_in(&home, &server, &[], &variables).err;
    assert!(command.contains("NATS_TOKEN is set but empty") && !command.contains("HTTP_TOKEN"), "{command}");

    let config: Value = serde_json::from_str(&home.run(&["config", "--json"], &variables).out).unwrap();
    assert_eq!(config["warnings"].as_array().unwrap().len(), 3, "{config}");
}

#[tokio::test]
async fn a_context_with_embedded_credentials_works_and_they_are_never_shown() {
    let home = Home::new();
    let operator = Operator::new();
    let server = server(&operator.server_lines);
    let file = home.write("keys/user.creds", "");
    operator.creds(file.as_ref());
    let creds = std::fs::read_to_string(&file).unwrap();
    let [jwt, seed] = ["ey", "SU"].map(|start| creds.lines().find(|line| line.starts_with(start)).unwrap());
    let assert_hidden = |text: &str| assert!(!text.contains(seed) && !text.contains("base64,"), "{text}");

    home.write_context("embedded", &json!({"creds": embedded(&creds)}));
    let started = node(&home, &server, &["--context", "embedded"], &[]);
    started.wait_ready(LIMIT).await;
    assert_hidden(&started.log());
    let variables = [("CREDS", creds.as_str()), ("KEYS", file.trim_end_matches("/user.creds"))];
    for context in [
        json!({"creds": embedded(&creds)}),
        json!({"user_jwt": embedded(jwt), "user_seed": embedded(&format!("{seed}\n"))}),
        json!({"creds": "env://CREDS"}),
        json!({"creds": format!("file://{file}")}),
        json!({"creds": "$KEYS/user.creds"}),
        json!({"creds": "file://${KEYS}/user.creds"}),
    ] {
        home.write_context("c", &context);
        assert_hidden(&assert_logs_in(&home, &server, &["--context", "c"], &variables).err);

        let config = home.run(&["config", "--context", "c"], &variables);
        assert_eq!(config.code, Some(0), "{config:?}");
        assert_hidden(&config.out);
    }
    for (context, says) in [
        (json!({"creds": embedded(seed)}), "cannot use credentials file '(embedded)'"),
        (json!({"creds": "data:;base64,s3cret!"}), "not valid base64"),
        (json!({"nkey": embedded(SECRET)}), "'(embedded)' contains no valid NKey seed"),
        (json!({"cert": "a.pem", "key": "data:;base64,s3cret"}), "key: expected the path of a file"),
        (json!({"creds": "$UNSET/user.creds"}), "creds: the environment variable UNSET is not set"),
        (json!({"user": "ann", "password": "op://s3cret"}), "password: op:// is not supported"),
    ] {
        home.write_context("c", &context);
        assert_refused(node(&home, &server, &["--context", "c"], &[]), says).await;
    }
}

#[test]
fn a_context_may_embed_an_nkey_or_refer_to_a_password() {
    let home = Home::new();
    let key = KeyPair::new_user();
    let users = format!("{{ nkey: {} }}, {{ user: ann, password: {SECRET:?} }}", key.public_key());
    let server = server(&format!("authorization {{ users: [ {users} ] }}"));
    let file = home.write("password", &format!("{SECRET}\n"));

    for (context, variables) in [
        (json!({"nkey": embedded(&key.seed().unwrap())}), &[][..]),
        (json!({"user": "ann", "password": SECRET}), &[]),
        (json!({"user": "ann", "password": "env://PW"}), &[("PW", SECRET)]),
        (json!({"user": "ann", "password": format!("file://{file}")}), &[]),
        // A reference that is overridden need not resolve.
        (json!({"user": "ann", "password": "env://PW"}), &[("NATS_RING_NATS_PASSWORD", SECRET)]),
    ] {
        home.write_context("c", &context);
        assert_logs_in(&home, &server, &["--context", "c"], variables);
    }
}
