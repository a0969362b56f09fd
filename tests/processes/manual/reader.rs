//! Follows the examples of a page as a reader would: starts servers, waits for them, runs commands, checks output.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::time::Duration;

use super::page::{Example, Step, first_missing_line};
use super::sandbox::{STATUS_MARKER, STEP_LIMIT, Sandbox, TERMINAL};
use crate::eventually::eventually;
use crate::http::Http;

/// Starts a command that runs a whole ring.
pub const DEV: &str = "nats-ring dev --state";

pub struct Reader {
    pub sandbox: Sandbox,
    nodes: Vec<Node>,
}

/// A running node, as the line that started it describes it.
struct Node {
    line: String,
    name: String,
    port: u16,
}

impl Reader {
    pub fn new() -> Self {
        Self { sandbox: Sandbox::new(), nodes: Vec::new() }
    }

    /// Panics if a command fails or its output is not what the page shows.
    pub async fn follow(&mut self, example: &Example) {
        let earlier_bytes = self.sandbox.log(TERMINAL).len();

        for step in &example.steps {
            match step {
                Step::Background(line) => self.start(line).await,
                Step::Script(script) => {
                    self.wait_for_ring().await;
                    self.sandbox.run(script).await;
                    self.wait_for_drained_nodes(script).await;
                }
            }
        }

        self.wait_for_ring().await;
        let shown = self.sandbox.ports().rewrite(example.shown_output.as_deref().unwrap_or_default());

        // Only a command in the background, such as a watch, can still add to the output.
        let limit = if self.sandbox.has_background_output() { STEP_LIMIT } else { Duration::ZERO };
        let what = format!("the output under \"{}\" is as shown", example.heading);
        eventually(limit, &what, || async { check_output(&shown, &self.sandbox.log(TERMINAL)[earlier_bytes..]) }).await;
    }

    async fn start(&mut self, line: &str) {
        if line.starts_with("nats-server") {
            let documented = number_after(line, "cluster-").map_or(4222, |number| 4221 + number);
            let port = self.sandbox.ports().get(documented);
            self.sandbox.start(line, &format!("nats-server {documented}"));
            eventually(STEP_LIMIT, line, || async {
                TcpStream::connect(("127.0.0.1", port)).map_err(|e| e.to_string())
            })
            .await;
        } else if line.starts_with(DEV) {
            let site_port = if line.contains("--site ") { "--site-port 8080" } else { "" };
            let with_ports = format!("{DEV} --nats-port 4222 --http-from 0 {site_port}");

            self.sandbox.start(&line.replace(DEV, &with_ports), TERMINAL);
            eventually(STEP_LIMIT, line, || async {
                let log = self.sandbox.log(TERMINAL);
                if log.contains("Press Ctrl-C") { Ok(()) } else { Err(log) }
            })
            .await;
        } else if let Some(name) = word_after(line, "-node ") {
            let address = word_after(line, "-http ").unwrap_or_else(|| panic!("`{line}` needs --http"));
            let port = self.sandbox.ports().get(number_after(address, ":").unwrap());

            // A worker's port that is not replaced would collide with that of another page.
            if let Some(worker_port) = word_after(line, "--worker ").and_then(|url| number_after(url, "127.0.0.1:")) {
                assert_ne!(self.sandbox.ports().get(worker_port), worker_port);
            }

            self.sandbox.start(line, name);
            self.nodes.push(Node { line: line.to_owned(), name: name.to_owned(), port });
        } else {
            // A watch says when it has subscribed. Commands that run before that would not be seen by it.
            self.wait_for_ring().await;
            let earlier_bytes = self.sandbox.log(TERMINAL).len();
            self.sandbox.start(line, TERMINAL);
            eventually(STEP_LIMIT, line, || async {
                (self.sandbox.log(TERMINAL).len() > earlier_bytes).then_some(()).ok_or_else(|| "no output".to_owned())
            })
            .await;
        }
    }

    async fn wait_for_drained_nodes(&mut self, script: &str) {
        let drained: Vec<&str> = script.lines().filter_map(|line| word_after(line, "nats-ring drain ")).collect();
        for node in self.nodes.extract_if(.., |node| drained.contains(&node.name.as_str())) {
            let status = self.sandbox.wait_for_exit(&node.line).await;
            assert!(status.success(), "{} was drained and exited with {status}", node.name);
        }
    }

    /// Waits until every node is ready, every partition is served and replicated, and nothing is left to move.
    async fn wait_for_ring(&mut self) {
        let http = Http::with_limit(Duration::from_secs(2));
        eventually(STEP_LIMIT, "the ring has settled", || async {
            let mut owned_counts = BTreeMap::<String, Vec<u64>>::new();
            for node in &self.nodes {
                let get = async |path: &str| match http.get(&format!("http://127.0.0.1:{}{path}", node.port)).await {
                    // Only the probes are open on a node that requires a login.
                    Ok(response) if response.status == 401 => Ok(None),
                    Ok(response) if response.status == 200 => Ok(Some(response.json())),
                    other => Err(format!("{}{path}: {other:?}", node.name)),
                };

                get("/ready").await?;

                if let Some(health) = get("/health?scope=ring").await?.filter(|health| health["under_replicated"] != 0)
                {
                    return Err(format!("{}: {health}", node.name));
                }

                if let Some(stats) = get("/stats").await? {
                    let of_ring = owned_counts.entry(stats["ring"]["name"].to_string()).or_default();
                    of_ring.push(stats["ring"]["owned"].as_u64().unwrap());
                }
            }

            let is_even = |counts: &Vec<u64>| counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1;
            if owned_counts.values().all(is_even) {
                Ok(())
            } else {
                Err(format!("partitions per node: {owned_counts:?}"))
            }
        })
        .await;

        self.sandbox.assert_servers_run();
    }
}

/// Checks that the output has every shown line, and no error that the page does not show.
fn check_output(shown: &str, terminal: &str) -> Result<(), String> {
    let mut pieces = terminal.split(STATUS_MARKER);
    let mut output = pieces.next().unwrap().to_owned();
    let shows_error = shown.contains("\"error\"");

    for piece in pieces {
        let (status, rest) = piece.split_once("]\n").ok_or("curl is still writing")?;
        if !status.starts_with(['2', '3']) && !shown.contains(status) && !shows_error {
            return Err(format!("the page does not show HTTP status {status}:\n{terminal}"));
        }

        output.push_str(&format!("\n{rest}"));
    }

    if !shows_error && (output.contains("\"error\":{") || output.contains("Nats-Service-Error")) {
        return Err(format!("the page does not show this error:\n{output}"));
    }

    if shown.is_empty() && !output.trim().is_empty() {
        return Err(format!("the page shows no output, but there is some:\n{output}"));
    }

    first_missing_line(shown, &output).map_or(Ok(()), |line| Err(format!("`{line}` is not in the output:\n{output}")))
}

fn word_after<'a>(line: &'a str, marker: &str) -> Option<&'a str> {
    line.split_once(marker)?.1.split_whitespace().next()
}

pub fn number_after(line: &str, marker: &str) -> Option<u16> {
    line.split_once(marker)?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[test]
fn output_and_errors_that_the_page_does_not_show_fail_the_check() {
    let not_found = format!("{STATUS_MARKER}404]\n");
    assert_eq!(check_output("", &format!("{STATUS_MARKER}204]\n")), Ok(()));
    assert_eq!(check_output("5\n6", &format!("5{STATUS_MARKER}200]\n6{STATUS_MARKER}200]\n")), Ok(()));
    assert!(check_output("", "surprise").is_err());
    assert!(check_output("", &not_found).is_err());
    assert!(check_output("ok", "ok\n{\"error\":{}}").is_err());
    assert_eq!(check_output("HTTP/1.1 404", &format!("HTTP/1.1 404 Not Found\n{not_found}")), Ok(()));
}
