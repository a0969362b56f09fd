//! Commands read the same settings file as nodes.

use super::common::nats_server::NatsServer;
use super::common::node::NodeProcess;
use super::fixture::{READY, finish, program};

#[tokio::test]
async fn commands_act_on_the_ring_that_the_settings_file_names() {
    let server = NatsServer::start();
    let default = NodeProcess::spawn("node-1", &server.url(), &[]);
    let other = NodeProcess::spawn("node-1", &server.url(), &["--platform", "other"]);
    default.wait_ready(READY).await;
    other.wait_ready(READY).await;

    // A command needs neither the node's HTTP token nor the consistency level of a new ring.
    let folder = tempfile::tempdir().unwrap();
    let settings = format!(
        "platform = 'other'\nnats = '{}'\nhttp = '{}'\nlife-file = 'absent'\nhttp-token-file = 'absent'\n\
         consistency = 'strong'",
        server.url(),
        other.address().await,
    );
    std::fs::write(folder.path().join("ring.toml"), settings).unwrap();

    let run = async |line: &str| {
        let (variables, arguments): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.starts_with("NATS_"));
        let mut command = program(&arguments);
        command.envs(variables.iter().filter_map(|variable| variable.split_once('=')));
        command.current_dir(&folder).env("NATS_RING_CONFIG", "ring.toml").env("XDG_CONFIG_HOME", folder.path());

        finish(command, "").await
    };

    run("set k v").await.assert_says(&["stored"]);
    run("set k kept --platform cache-platform").await.assert_says(&["stored"]);
    run("invalidate --all").await.assert_says(&["ring 'other'"]);
    assert_eq!(run("get k").await.code, Some(10));
    run("get k --platform cache-platform").await.assert_says(&["kept"]);

    run("status --config ring.toml").await.assert_says(&["other: "]);
    run("ended --config ring.toml").await.assert_says(&["nothing to do"]);
    run("ready").await.assert_says(&["ready"]);
    run("invalidate --all --config absent.toml").await.assert_failed(2, &["cannot use config file 'absent.toml'"]);

    let staging = NatsServer::start();
    let contexts = folder.path().join("nats/context");
    std::fs::create_dir_all(&contexts).unwrap();
    std::fs::write(contexts.join("staging.json"), format!(r#"{{"url":"{}"}}"#, staging.url())).unwrap();
    run("invalidate --all --context staging").await.assert_failed(12, &["'other'"]);
    run("NATS_RING_CONTEXT=staging invalidate --all").await.assert_failed(2, &["name different servers"]);
    let overridden = format!("NATS_RING_NATS={} count --context staging", server.url());
    run(&overridden).await.assert_failed(0, &["using the servers in NATS_RING_NATS"]);

    // These commands name all that they need, so an unusable file does not stop them.
    run(&format!("ready --config absent.toml --http {}", other.address().await)).await.assert_says(&["ready"]);
    let complete = format!("count --config absent.toml --platform other --nats {}", server.url());
    run(&complete).await.assert_failed(0, &["continuing without it"]);

    std::fs::write(folder.path().join("login.toml"), "nats-user = 'lacks-its-password'\ncontext = 'absent'").unwrap();
    let with_login = server.url().replace("://", "://ops:password@");
    run(&format!("count --config login.toml --nats {with_login}")).await.assert_says(&["1"]);
}

#[tokio::test]
async fn a_variable_in_place_of_a_secret_is_rejected() {
    let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
    std::fs::write(&file, "http-token = '${TOKEN}'").unwrap();

    let command = super::fixture::program(&["config", "--config", file.path().to_str().unwrap()]);
    super::fixture::finish(command, "").await.assert_failed(2, &["line 1", "http-token refers to a variable"]);
}
