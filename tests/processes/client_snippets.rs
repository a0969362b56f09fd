//! Runs the programs in `examples/clients` against a real server and two nodes, with and without
//! `nats/mapping.conf`, and checks that each prints the output shown in `docs/guides/clients.md`.
//!
//! `scripts/client_deps.sh` installs their NATS clients. The tests of a missing language are skipped.
#![allow(clippy::unwrap_used, clippy::print_stderr)]

use crate::cli;
use crate::common;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use common::eventually::eventually;
use common::http::Http;
use common::nats_server::{NatsServer, ServerOptions};
use common::node::NodeProcess;

const READY: Duration = Duration::from_secs(30);
/// A Go program is compiled first, and the machine may be busy with other tests.
const PROGRAM_LIMIT: Duration = Duration::from_secs(240);

struct Language {
    /// Relative to `target/clients`.
    folder: &'static str,
    /// Relative to `examples/clients`.
    file: &'static str,
    run: &'static [&'static str],
}

const LANGUAGES: [Language; 3] = [
    Language { folder: "python", file: "client.py", run: &["python3", "client.py"] },
    Language { folder: "go", file: "client.go", run: &["go", "run", "."] },
    Language { folder: "javascript", file: "client.mjs", run: &["node", "client.mjs"] },
];

fn page() -> String {
    std::fs::read_to_string(cli::root().join("docs/guides/clients.md")).unwrap()
}

fn program(language: &Language) -> String {
    std::fs::read_to_string(cli::root().join("examples/clients").join(language.file)).unwrap()
}

/// The folder of a language's client. Skips the test if it is not installed.
fn clients(language: &Language) -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let folder = target.join("clients").join(language.folder);
    if !folder.join(".client").is_file() {
        crate::common::skip::skip(&format!("the NATS client for {}", language.folder));
    }

    folder
}

/// Runs `program` and returns its stdout. It is written to a subdirectory of `clients` so that its imports resolve.
async fn output(language: &Language, clients: &Path, program: &str, url: &str) -> String {
    let folder = tempfile::Builder::new().prefix("run-").tempdir_in(clients).unwrap();
    std::fs::write(folder.path().join(language.file), program).unwrap();

    let mut command = Command::new(language.run[0]);
    command.args(&language.run[1..]).current_dir(folder.path()).env("NATS_URL", url);
    command.env("PYTHONPATH", clients).env("PYTHONDONTWRITEBYTECODE", "1").env("GOTOOLCHAIN", "local");

    let [out, err] = ["out", "err"].map(|name| folder.path().join(name));
    command.stdin(Stdio::null()).stdout(File::create(&out).unwrap()).stderr(File::create(&err).unwrap());

    let mut running = Running(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")));
    let mut ended = None;
    eventually(PROGRAM_LIMIT, language.folder, || {
        ended = running.0.try_wait().unwrap();
        std::future::ready(ended.ok_or("still running"))
    })
    .await;

    let [out, err] = [out, err].map(|file| std::fs::read_to_string(file).unwrap());
    assert!(ended.unwrap().success(), "{}: {ended:?}\n{out}\n{err}", language.folder);

    out
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn assert_prints_what_the_page_shows(language: &Language, conf: &str) {
    let clients = clients(language);
    let server = NatsServer::start_with(ServerOptions { extra: conf.to_owned(), ..ServerOptions::default() });
    let nodes = ["node-1", "node-2"].map(|name| NodeProcess::spawn(name, &server.url(), &["--key-hash", "nats"]));

    for node in &nodes {
        node.wait_ready(READY).await;
    }

    let http = Http::new();
    let url = nodes[0].url("/health?scope=ring").await;
    eventually(READY, "all partitions are served", || async {
        let answer = http.get(&url).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    let page = page();
    let expected = page.split_once("```text\n").unwrap().1.split_once("```").unwrap().0;
    assert_eq!(expected.lines().count(), 6);
    assert_eq!(output(language, &clients, &program(language), &server.url()).await, expected);
}

async fn assert_works_with_and_without_a_subject_mapping(language: &Language) {
    assert_prints_what_the_page_shows(language, include_str!("../../nats/mapping.conf")).await;
    assert_prints_what_the_page_shows(language, "").await;
}

#[tokio::test]
async fn the_python_program_prints_what_the_page_shows() {
    assert_works_with_and_without_a_subject_mapping(&LANGUAGES[0]).await;
}

/// Replaces the `main` of the Python program.
const FAILING_LOADER: &str = r#"
async def check():
    nc = await nats.connect(os.environ["NATS_URL"])

    async def failing():
        raise OSError

    with contextlib.suppress(OSError):
        await get_or_load(nc, "k", failing)
    permit = (await request(nc, f"{RING}.key.get-or-load.k"))["permit"]
    await request(nc, f"{RING}.key.give-up.k", json.dumps({"if_version": permit, "ttl": 60}).encode())
    print(await get_or_load(nc, "k", failing))
    await nc.drain()

asyncio.run(check())
"#;

#[tokio::test]
async fn the_python_loader_returns_its_permit_on_failure_and_accepts_a_cached_absence() {
    let python = &LANGUAGES[0];
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &["--partitions", "4"]);

    node.wait_ready(READY).await;
    let program = program(python).split_once("if __name__").unwrap().0.to_owned() + FAILING_LOADER;
    assert_eq!(output(python, &clients(python), &program, &server.url()).await, "None\n");
}

#[tokio::test]
async fn the_go_program_prints_what_the_page_shows() {
    assert_works_with_and_without_a_subject_mapping(&LANGUAGES[1]).await;
}

#[tokio::test]
async fn the_javascript_program_prints_what_the_page_shows() {
    assert_works_with_and_without_a_subject_mapping(&LANGUAGES[2]).await;
}

#[test]
fn every_program_is_run_and_linked_from_the_page() {
    let page = page();
    for entry in std::fs::read_dir(cli::root().join("examples/clients")).unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        assert!(LANGUAGES.iter().any(|language| language.file == file), "{file} is not run");
        assert!(page.contains(&format!("examples/clients/{file})")), "{file} is not linked");
    }

    // Commands are run by `manual`.
    for line in page.lines().filter(|line| line.starts_with("```")) {
        assert!(["```text", "```sh", "```"].contains(&line), "{line} blocks are not run");
    }
}
