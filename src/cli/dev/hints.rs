//! Builds the example commands that `dev` suggests trying in another terminal. Does no I/O.

use std::net::SocketAddr;

/// Values to substitute into the commands.
pub(super) struct HintContext<'a> {
    pub(super) ring: &'a str,
    pub(super) nats: &'a str,
    /// Path by which this program was invoked.
    pub(super) program: &'a str,
    /// The command that runs the `nats` CLI; `None` if it is not installed.
    pub(super) nats_cli: Option<&'a str>,
    /// Nodes' names and addresses.
    pub(super) nodes: &'a [(&'a str, SocketAddr)],
}

impl HintContext<'_> {
    /// Each example uses a different node. With too few nodes, the last one is reused.
    fn port(&self, index: usize) -> u16 {
        let (_, address) = self.nodes[index.min(self.nodes.len() - 1)];
        address.port()
    }
}

const DEFAULT_PORT: &str = ":4222";
const DEFAULT_RING: &str = "cache-platform";
const EXAMPLE_ENTRY: &str = r#"{"key":"user:1","value":"Alice"}"#;
const EXAMPLE_CALL: &str = r#"{"key":"visits","by":1}"#;
/// Commands are padded to this width so that their comments line up.
const COMMAND_COLUMNS: usize = 38;

/// Returns the suggested commands, or none if no node's address is known yet.
pub(super) fn lines(context: &HintContext<'_>) -> Vec<String> {
    let Some((first_node, _)) = context.nodes.first() else { return Vec::new() };

    let port = |index| context.port(index);
    let ring = context.ring;
    let ring_flags = flags(context);
    let server = if is_default_url(context.nats) { String::new() } else { format!(" -s {}", context.nats) };
    let program = quoted(context.program);

    let mut lines = vec![
        format!("curl localhost:{}/set -H 'content-type: application/json' -d '{EXAMPLE_ENTRY}'", port(0)),
        with_comment(format!("curl 'localhost:{}/get?key=user:1'", port(1)), "read from any node"),
        with_comment(format!("curl 'localhost:{}/owner?key=user:1'", port(2)), "find the key's owner"),
        with_comment(format!("{program} status{ring_flags}"), "check the ring's health"),
    ];

    if let Some(nats) = context.nats_cli {
        lines.push(format!("{nats}{server} req {ring}.get '{{\"key\":\"user:1\"}}'"));
        lines.push(format!("{nats}{server} micro ls"));
    }

    lines.push(with_comment(
        format!("{program} dev kill {first_node}{ring_flags}"),
        "crash a node and watch the failover",
    ));

    lines.push(with_comment(format!("{program} dev add{ring_flags}"), "add a node; see 'dev --help' for more"));
    lines
}

/// Like `lines`, for stateful sidecars. The calls go to another node than the one that is killed.
pub(super) fn state_lines(context: &HintContext<'_>) -> Vec<String> {
    let Some((first_node, _)) = context.nodes.first() else { return Vec::new() };

    let ring_flags = flags(context);
    let program = quoted(context.program);
    let port = context.port(1);

    vec![
        with_comment(format!("curl localhost:{port}/v1/call/add -d '{EXAMPLE_CALL}'"), "or an operation of your own"),
        with_comment(format!("{program} state get visits{ring_flags}"), "read the key's state"),
        with_comment(format!("{program} owner visits{ring_flags}"), "find the key's owner"),
        with_comment(format!("{program} dev kill {first_node}{ring_flags}"), "crash any node, and call again"),
        with_comment(format!("{program} dev add{ring_flags}"), "add a node; see 'dev --help' for more"),
    ]
}

fn with_comment(command: String, comment: &str) -> String {
    format!("{command:<COMMAND_COLUMNS$}  # {comment}")
}

/// A path as one shell word.
fn quoted(path: &str) -> String {
    // Only a NUL cannot be quoted, and a path has none.
    shlex::try_quote(path).unwrap_or_default().into_owned()
}

/// Flags that a second terminal needs to reach this ring.
fn flags(context: &HintContext<'_>) -> String {
    let nats = if is_default_url(context.nats) { String::new() } else { format!(" --nats {}", context.nats) };
    let ring = if context.ring == DEFAULT_RING { String::new() } else { format!(" --platform {}", context.ring) };
    nats + &ring
}

fn is_default_url(nats: &str) -> bool {
    let local = ["127.0.0.1", "localhost"].map(|host| format!("nats://{host}{DEFAULT_PORT}"));
    local.iter().any(|url| url == nats)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn lines_for(ring: &str, nats: &str, program: &str, nats_cli: Option<&str>) -> Vec<String> {
        let nodes = [("node-1", ([127, 0, 0, 1], 8081).into()), ("node-2", ([127, 0, 0, 1], 8082).into())];
        lines(&HintContext { ring, nats, program, nats_cli, nodes: &nodes })
    }

    #[test]
    fn default_settings_need_no_flags() {
        let lines = lines_for("cache-platform", "nats://127.0.0.1:4222", "nats-ring", Some("nats"));

        assert!(lines[1].starts_with("curl 'localhost:8082/get?key=user:1' "), "{lines:#?}");
        assert!(lines[4].starts_with("nats req cache-platform.get "), "{lines:#?}");
        assert!(lines[6].starts_with("nats-ring dev kill node-1  "), "{lines:#?}");
    }

    #[test]
    fn non_default_server_and_ring_are_passed_as_flags() {
        let nats = "nats://127.0.0.1:4322";
        let lines = lines_for("r", nats, "x/nats-ring", Some("nats"));
        assert!(lines[5].starts_with("nats -s nats://127.0.0.1:4322 micro"), "{lines:#?}");
        assert!(lines[6].starts_with("x/nats-ring dev kill node-1 --nats nats://127.0.0.1:4322 --platform r "));
        assert!(super::lines(&HintContext { ring: "r", nats, program: "", nats_cli: None, nodes: &[] }).is_empty());
    }

    #[test]
    fn only_commands_that_can_run_are_suggested() {
        let lines = lines_for("cache-platform", "nats://127.0.0.1:4222", "my build/nats-ring", None);
        assert_eq!(lines.len(), 6, "{lines:#?}");

        let can_run = |line: &String| line.starts_with("curl ") || line.starts_with("'my build/nats-ring' ");
        assert!(lines.iter().all(can_run), "{lines:#?}");
    }
}
