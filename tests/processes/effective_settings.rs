//! `nats-ring config`, and the values that settings files yield. No server is needed.

use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::cli::selected_program;

/// The program, with only these variables.
pub(crate) fn program(arguments: &[&str], variables: &[(&str, &str)]) -> Command {
    let program = selected_program();
    let mut command = Command::new(program);
    command.args(arguments).env_clear().envs(variables.iter().copied());

    command
}

/// The program's working directory and home directory.
pub(crate) struct Home(TempDir);

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Home {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Returns the file's absolute path.
    pub(crate) fn write(&self, name: &str, text: &str) -> String {
        let file = self.0.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, text).unwrap();

        file.display().to_string()
    }

    pub(crate) fn write_context(&self, name: &str, context: &Value) {
        self.write(&format!(".config/nats/context/{name}.json"), &context.to_string());
    }

    pub(crate) fn command(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Command {
        let mut command = program(arguments, variables);
        command.current_dir(self.0.path()).env("HOME", self.0.path());
        command
    }

    pub(crate) fn run(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Run {
        let output = self.command(arguments, variables).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Run { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
    }

    /// The `settings` object of `config --json`.
    fn settings(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Value {
        let run = self.run(&[&["config", "--json"], arguments].concat(), variables);
        assert_eq!(run.code, Some(0), "{run:?}");
        serde_json::from_str::<Value>(&run.out).unwrap()["settings"].take()
    }
}

#[test]
fn each_setting_is_shown_with_its_source_and_secrets_are_masked() {
    let home = Home::new();
    home.write_context(
        "prod",
        &json!({"url": "nats://s3cret@a:1,b:2?domain=hub", "user": "ann", "password": "s3cret"}),
    );

    home.write("token", "s3cret\n");
    let store = "[store]\nurl = 'postgres://app:${PASSWORD}@db/shop'\ntable = 't'\nkey = 'k'\n";
    home.write("ring.toml", &format!("zone = 'file'\nweight = 2\nlease = '4s'\ncontext = 'prod'\n{store}"));

    let arguments = ["--config", "ring.toml", "--zone", "flag", "--data-dir", "data"];
    let variables = [
        ("NATS_RING_ZONE", "variable"),
        ("NATS_RING_WEIGHT", "3"),
        ("NATS_RING_DATA_DIR", "unused"),
        ("NATS_RING_SUPERVISE", "no"),
        ("NATS_RING_HTTP_TOKEN_FILE", "token"),
        ("PASSWORD", "s3cret"),
    ];

    let settings = home.settings(&arguments, &variables);
    let text = home.run(&[&["config"], &arguments[..]].concat(), &variables).out;
    for (name, value, source, origin) in [
        ("zone", Some("flag"), "flag", Some("--zone")),
        ("data-dir", Some("data"), "flag", Some("--data-dir")),
        ("weight", Some("3"), "variable", Some("NATS_RING_WEIGHT")),
        ("supervise", Some("no"), "variable", Some("NATS_RING_SUPERVISE")),
        ("http-token", Some("********"), "variable", Some("NATS_RING_HTTP_TOKEN_FILE")),
        ("lease", Some("4s"), "file", Some("ring.toml")),
        ("nats", Some("nats://…@a:1,b:2?domain=hub"), "context", Some("prod")),
        ("nats-password", Some("********"), "context", Some("prod")),
        ("partitions", Some("64"), "default", None),
        ("journal", None, "default", None),
        ("store[0].url", Some("postgres://app@db/shop"), "file", Some("ring.toml")),
        ("store[0].ttl", Some("10m"), "default", None),
    ] {
        assert_eq!(settings[name], json!({"value": value, "source": source, "origin": origin}), "{name}");
        let row = [Some(name), Some(source), origin, value.or(Some("-"))].into_iter().flatten();
        assert!(text.lines().any(|line| line.split_whitespace().eq(row.clone())), "{name}:\n{text}");
    }

    assert!(!format!("{settings}{text}").contains("s3cret"), "{settings}\n{text}");
}

/// Fails if a flag is not a key of the settings file, or if its help names a default that is not the real one.
#[test]
fn the_defaults_shown_are_the_real_ones_and_every_setting_is_a_key_of_the_file() {
    use nats_ring::internals::config::{Config, SettingSources};

    let home = Home::new();
    let shown = home.settings(&[], &[]);
    let mut values: serde_json::Map<_, _> =
        shown.as_object().unwrap().iter().map(|(name, row)| (name.clone(), row["value"].clone())).collect();
    values.retain(|name, _| name != "config" && !name.contains("-token") && !name.ends_with("-password"));
    // The first may depend on the container, and the others default to the values of an existing ring.
    for name in ["memory", "replicas", "consistency", "on-loss"] {
        assert!(values.remove(name).unwrap().is_string(), "{name}");
    }
    assert_eq!(values.remove("nats-inbox-prefix").unwrap(), "_INBOX");
    let file = home.write("ring.json", &Value::Object(values).to_string());

    // `max-staleness` requires a near cache.
    let config = |file| {
        let flags = [("near-cache".to_owned(), "1MiB".to_owned())].into();
        Config::new(&SettingSources { flags, file, ..SettingSources::default() }.resolve().unwrap()).unwrap()
    };
    assert_eq!(config(Some(file.clone().into())), config(None));
    home.settings(&["--config", &file, "--near-cache", "1MiB"], &[]);
}

#[test]
fn config_rejects_the_settings_and_files_that_a_node_would_reject() {
    let home = Home::new();
    home.write("store.toml", "[store]\nurl = 'sqlite:a.db'\ntable = 't; drop'\nkey = 'k'");

    for (arguments, says) in [
        (&["--weight", "0"][..], "invalid weight"),
        (&["--nats", "http://a"], "invalid NATS server URL"),
        (&["--nats-creds", "absent.creds"], "absent.creds"),
        (&["--nats-ca", "absent.pem"], "absent.pem"),
        (&["--http-cert", "absent.pem", "--http-key", "absent.key"], "absent.pem"),
        (&["--config", "store.toml"], "not a valid table or column name"),
        (&["--data-dir", "store.toml"], "invalid data directory 'store.toml'"),
        (&["--data-dir", "store.toml/data"], "invalid data directory 'store.toml/data'"),
    ] {
        let run = home.run(&[&["config"], arguments].concat(), &[]);
        assert!(run.code == Some(2) && run.err.contains(says) && run.out.is_empty(), "{arguments:?}: {run:?}");
    }
}

#[test]
fn config_accepts_a_usable_data_directory_and_creates_nothing() {
    let home = Home::new();
    for folder in [".", "absent/data", home.0.path().join("absent/data").to_str().unwrap()] {
        assert_eq!(home.settings(&["--data-dir", folder], &[])["data-dir"]["value"], folder);
    }

    assert_eq!(std::fs::read_dir(home.0.path()).unwrap().count(), 0);
}

#[test]
fn credentials_in_a_flag_replace_another_method_in_a_variable() {
    let home = Home::new();
    let variables = [
        ("NATS_RING_NATS_USER", "ann"),
        ("NATS_RING_NATS_PASSWORD", "p"),
        ("NATS_RING_HTTP_TOKEN_FILE", "absent"),
        ("NATS_RING_HTTP_PASSWORD", "p"),
    ];

    let settings = home.settings(&["-nats-token=t", "--http-user", "bob"], &variables);
    let sources = ["nats-token", "nats-user", "http-token", "http-password"].map(|name| &settings[name]["source"]);
    assert_eq!(sources, ["flag", "default", "default", "variable"]);
}

#[test]
fn names_keep_their_spelling_and_numbers_may_use_any_notation() {
    let home = Home::new();
    for (name, text, setting, value) in [
        ("r.yaml", "zone: &z 1", "zone", "1"),
        ("r.yaml", "zone:\n  0123", "zone", "0123"),
        ("r.yaml", "node: &n 007\nzone: *n", "zone", "007"),
        ("r.yaml", "zone: !!str 1.10 # comment", "zone", "1.10"),
        ("r.yaml", "---\nzone: True\n...\n", "zone", "True"),
        ("r.yaml", "data-dir: 2024.10", "data-dir", "2024.10"),
        ("r.yaml", "store: {url: 'sqlite:a', table: t, key: k, prefix: 01}", "store[0].prefix", "01"),
        ("r.yaml", "store.url: sqlite:a\nstore.query: select 1", "store[0].query", "select 1"),
        ("r.yaml", "memory: 5.12e+08", "memory", "512000000"),
        ("r.yaml", "# nothing\n", "node", "node-1"),
        ("r.json", "{\"zone\":\n1.10}", "zone", "1.10"),
        ("r.json", r#"{"node": "my-zone", "zone": 1e3}"#, "zone", "1e3"),
        ("r.json", r#"{"weight": 2.0, "zone": null}"#, "weight", "2"),
        ("r.toml", "zone = 0x1F\r\n", "zone", "0x1F"),
        ("r.toml", "partitions = 0x20", "partitions", "32"),
        ("r.toml", "memory = 512_000_000", "memory", "512000000"),
    ] {
        home.write(name, text);
        assert_eq!(home.settings(&["--config", name], &[])[setting]["value"], value, "{text}");
    }
}

#[test]
fn a_sidecars_settings_come_from_the_same_sources_and_a_cache_node_rejects_them() {
    let home = Home::new();
    home.write("r.yaml", "worker: http://127.0.0.1:9\nplatform: p\nconsume: S\nlag-alert: 1_000\nhook-timeout: 0s");

    let settings = home.settings(&["--config", "r.yaml"], &[("NATS_RING_HOOK_TIMEOUT", "5s")]);
    let values = ["lag-alert", "hook-timeout", "concurrency", "key-hash"].map(|name| &settings[name]["value"]);
    assert_eq!(values, ["1000", "5s", "64", "nats"]);

    for (command, error) in [("sidecar", "invalid hook-timeout '0s'"), ("serve", "worker applies only to sidecars")] {
        let run = home.run(&[command, "--config", "r.yaml"], &[]);
        assert!(run.code == Some(2) && run.err.contains(error), "{run:?}");
    }
}
