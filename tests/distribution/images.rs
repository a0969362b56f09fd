//! The images of `deploy/Dockerfile` and `deploy/worker.Dockerfile`, run as their user on a read-only file system.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use tempfile::TempDir;

use crate::common::cli::{root, selected_program};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::dockerfile::{Builder, Image};
use crate::greeting::{assert_has_greeting, set_greeting};
use crate::name_resolution::assert_resolves_through_dns;
use crate::sandbox::{LEASE, LIMIT, stdout_of, stop};

/// A copy of the checkout without the paths that `Dockerfile.dockerignore` lists.
fn build_context() -> TempDir {
    let ignored = fs::read_to_string(root().join("deploy/Dockerfile.dockerignore")).unwrap();
    assert!(!ignored.contains(['*', '?', '!']), "only plain paths are supported: {ignored}");

    let context = tempfile::tempdir().unwrap();
    let archive = tempfile::NamedTempFile::new().unwrap();
    let exclusions = ignored.lines().map(|path| format!("--exclude=./{path}"));
    stdout_of(Command::new("tar").arg("-cf").arg(archive.path()).args(exclusions).arg(".").current_dir(root()));
    stdout_of(Command::new("tar").arg("-xf").arg(archive.path()).current_dir(&context));

    context
}

fn node_image() -> Image {
    Builder::new(build_context().path()).build(&root().join("deploy/Dockerfile"))
}

/// Connects a container to the server by its host name, and moves its HTTP port to loopback.
fn connect(image: &mut Image, server: &NatsServer) {
    image.sandbox.write("/etc/hosts", "127.0.0.1 nats\n");

    let variables = [
        ("NATS_RING_NATS", format!("nats://nats:{}", server.port())),
        ("NATS_RING_HTTP", format!("127.0.0.1:{}", free_ports(1)[0])),
        ("NATS_RING_LEASE", LEASE.to_owned()),
    ];
    image.sandbox.environment.extend(variables.map(|(name, value)| (name.to_owned(), value)));
}

/// Runs the nodes' health check of `compose.yaml` until it exits with `code`.
async fn wait_for_health_check(image: &Image, code: i32) {
    let compose = include_str!("../../deploy/compose.yaml");
    let (_, rest) = compose.split_once("healthcheck: { test: [CMD, ").unwrap();
    let words: Vec<&str> = rest.split_once(']').unwrap().0.split(", ").collect();

    eventually(LIMIT, &format!("the health check exits with {code}"), || async {
        let output = image.sandbox.command(&words).output().unwrap();
        (output.status.code() == Some(code)).then_some(()).ok_or(output)
    })
    .await;
}

async fn start_healthy(image: &Image) -> NodeProcess {
    let node = image.sandbox.start_node("container", &image.entrypoint);
    wait_for_health_check(image, 0).await;

    node
}

#[test]
fn the_build_context_has_every_file_that_cargo_needs() {
    let context = build_context();

    // This finds the targets of the manifest, and needs the lock file.
    let mut tree = Command::new(env!("CARGO"));
    stdout_of(tree.args(["tree", "--locked", "--offline", "--edges", "normal"]).current_dir(&context));
    for file in [".cargo/config.toml", "Makefile", "scripts/static_glibc.c"] {
        assert!(context.path().join(file).is_file(), "{file}");
    }

    // Cargo lists the program's sources beside it, in make's syntax.
    let rule = fs::read_to_string(selected_program().with_extension("d")).unwrap();
    let rule = rule.replace(&format!("{}/", root().display()).replace(' ', "\\ "), "");
    let sources: Vec<&str> = rule.split_once(": ").unwrap().1.split_whitespace().collect();
    assert!(sources.contains(&"src/main.rs"), "{rule}");

    let is_missing = |source: &&&str| Path::new(source).is_relative() && !context.path().join(source).exists();
    let missing: Vec<_> = sources.iter().filter(is_missing).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_image_passes_its_health_check_and_keeps_entries_on_its_volume() {
    let server = NatsServer::start();
    let mut image = node_image();
    let certificates = fs::read_to_string(image.sandbox.outside("/etc/ssl/certs/ca-certificates.crt")).unwrap();
    assert!(certificates.contains("BEGIN CERTIFICATE"));
    assert_eq!(image.sandbox.user_id, Some(65532));
    assert_eq!(image.owners[&image.sandbox.outside("/data")], 65532);

    connect(&mut image, &server);
    image.sandbox.mount_writable("/data");
    let files = [("NATS_RING_DATA_DIR", "/data/replicas"), ("NATS_RING_LIFE_FILE", "/data/life")];
    image.sandbox.environment.extend(files.map(|(name, path)| (name.to_owned(), path.to_owned())));
    wait_for_health_check(&image, 12).await;

    let node = start_healthy(&image).await;
    set_greeting(&node).await;
    stop(&node).await;

    let restarted = start_healthy(&image).await;
    assert_has_greeting(&restarted).await;
}

#[test]
fn the_image_resolves_a_server_name_through_dns() {
    assert_resolves_through_dns(&node_image().sandbox);
}

#[test]
fn the_guide_shows_lines_of_the_worker_image() {
    let guide = include_str!("../../docs/guides/containers.md");
    let (_, rest) = guide.split_once("```dockerfile\n").unwrap();
    let dockerfile = include_str!("../../deploy/worker.Dockerfile");

    for shown in rest.split_once("```").unwrap().0.lines() {
        assert!(dockerfile.lines().any(|line| line == shown), "{shown}");
    }
}

fn worker_image() -> Image {
    let builder = Builder::new(&root().join("examples/workers")).with_image("nats-ring", node_image());

    builder.build(&root().join("deploy/worker.Dockerfile"))
}

/// These are the files of the image's own layers, without those of its base.
#[test]
fn both_images_carry_the_licences_and_root_certificates() {
    for (image, folder) in [(node_image(), "/licenses"), (worker_image(), "/licenses/nats-ring")] {
        let read = |path: &str| fs::read_to_string(image.sandbox.outside(path)).unwrap();

        assert!(read(&format!("{folder}/LICENSE-MIT")).contains("Permission is hereby granted"));
        assert!(read(&format!("{folder}/LGPL-2.1")).contains("GNU LESSER GENERAL PUBLIC LICENSE"));
        assert!(read(&format!("{folder}/THIRD-PARTY-NOTICES")).contains("Written offer"));
        assert!(read("/etc/ssl/certs/ca-certificates.crt").contains("BEGIN CERTIFICATE"));
    }
}

async fn start_worker(server: &NatsServer) -> (Image, NodeProcess) {
    let mut image = worker_image();
    image.sandbox.mount_writable("/data");

    connect(&mut image, server);
    let worker_url = image.sandbox.environment.get_mut("NATS_RING_WORKER").unwrap();
    *worker_url = worker_url.replace("9001", &free_ports(1)[0].to_string());

    let sidecar = start_healthy(&image).await;
    (image, sidecar)
}

#[test]
fn a_volume_of_the_worker_image_belongs_to_its_user() {
    let image = worker_image();

    assert_eq!(image.owners.get(&image.sandbox.outside("/data")).copied(), image.sandbox.user_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_worker_image_runs_its_worker_behind_the_sidecar() {
    let server = NatsServer::start();
    let (_image, sidecar) = start_worker(&server).await;

    let answer = sidecar.post_until_ok(&Http::new(), "/v1/call/add", &json!({ "key": "visits", "by": 2 }), LIMIT).await;
    assert_eq!(answer.json(), json!({ "count": 2 }));

    stop(&sidecar).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_image_has_a_folder_for_the_temporary_file_of_an_import() {
    let server = NatsServer::start();
    let (_worker_image, sidecar) = start_worker(&server).await;

    // A container engine leaves the image's folders writable by default.
    let mut image = node_image();
    image.sandbox.mount_writable("/tmp");
    connect(&mut image, &server);

    image.sandbox.write("/data/backup.jsonl", r#"{"key":"visits","state":5}"#);
    let backup = fs::File::open(image.sandbox.outside("/data/backup.jsonl")).unwrap();
    stdout_of(image.sandbox.command(&["/nats-ring", "import", "-", "--platform", "counters"]).stdin(backup));

    let answer = sidecar.post_until_ok(&Http::new(), "/v1/call/add", &json!({ "key": "visits", "by": 2 }), LIMIT).await;
    assert_eq!(answer.json(), json!({ "count": 7 }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_warns_of_a_tokens_file_that_is_mounted_without_its_folder() {
    const FILE: &str = "/etc/tokens.toml";

    let server = NatsServer::start();
    let mut image = node_image();
    connect(&mut image, &server);

    image.sandbox.write(FILE, "tokens = [{ name = 'shop', secret = 'token-of-the-test', role = 'read' }]");
    image.sandbox.mount_writable(FILE);
    image.sandbox.environment.insert("NATS_RING_HTTP_TOKENS".to_owned(), FILE.to_owned());

    let node = image.sandbox.start_node("container", &image.entrypoint);
    assert!(node.wait_log("subPath", LIMIT).await.contains("mount its directory"));
}
