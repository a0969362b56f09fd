//! Checks that the HTTP API conforms to `/openapi.json`, using requests that schemathesis generates from the document.
//!
//! `scripts/client_deps.sh` installs schemathesis. Without it the test is skipped.
#![allow(clippy::unwrap_used, clippy::print_stderr)]

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;

use crate::cli;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const READY: Duration = Duration::from_secs(40);
const RUN_LIMIT: Duration = Duration::from_secs(1200);
/// Examples per operation. `make openapi` uses 100.
const EXAMPLES: &str = "3";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_conform_to_the_openapi_document() {
    let checker = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().join("clients/openapi");
    if !checker.join(".client").is_file() {
        crate::common::skip::skip("schemathesis");
    }

    let server = NatsServer::start();
    let nodes = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &server.url(), &[]));
    for node in &nodes {
        node.wait_ready(READY).await;
    }

    let http = Http::new();
    let strong = nodes[0].url("/v1/count?consistency=strong").await;
    eventually(READY, "every partition has all its copies", || async {
        let answer = http.get(&strong).await?;
        if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    let examples = std::env::var("OPENAPI_EXAMPLES").unwrap_or_else(|_| EXAMPLES.to_owned());

    // Generation is deterministic. The omitted phase sends empty `If-Match` headers regardless of their schema.
    let mut command = Command::new("python3");
    command.args(["-m", "schemathesis.cli", "--config-file"]).arg(cli::root().join("tests/schemathesis.toml"));
    command.args(["run", &nodes[0].url("/openapi.json").await, "--no-color", "--generation-deterministic"]);
    command.args(["--phases", "fuzzing,stateful", "--max-examples", &examples]);
    command.env("PYTHONPATH", &checker).env("PYTHONDONTWRITEBYTECODE", "1").current_dir(env!("CARGO_TARGET_TMPDIR"));

    let output = tokio::time::timeout(RUN_LIMIT, command.kill_on_drop(true).output()).await.unwrap().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("Tested: 36"),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
