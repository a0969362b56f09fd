//! Builds the `dev status` response as JSON, and renders responses as text.

use std::fmt::{Display, Write};
use std::time::Duration;

use serde_json::{Value, json};

use super::node::DevNode;
use super::ring_state::{MergedRingState, TimedEvent};
use crate::cli::common::status_text;

/// Number of recent events included.
const EVENTS_SHOWN: usize = 10;
/// Maximum number of replica syncs listed individually.
const SYNCS_SHOWN: usize = 8;

/// Builds the `status` response.
pub(super) fn json(
    ring: &str,
    nats: &str,
    uptime: Duration,
    members: &[DevNode],
    ring_state: &MergedRingState,
) -> Value {
    let nodes: Vec<Value> = members.iter().map(|member| node(member, ring_state)).collect();
    let skipped = ring_state.events.len().saturating_sub(EVENTS_SHOWN);
    let event =
        |event: &TimedEvent| json!({ "seconds": round_to_tenths(event.elapsed.as_secs_f64()), "text": event.text });

    json!({
        "ring": ring,
        "nats": nats,
        "pid": std::process::id(),
        "uptime_seconds": round_to_tenths(uptime.as_secs_f64()),
        "nodes": nodes,
        "partitions": { "total": ring_state.cells.len(), "served": ring_state.served() },
        "moves": ring_state.moves,
        "copies_under_way": ring_state.syncs,
        "waiting": ring_state.waiting.waiting,
        "lines": lines(ring_state),
        "events": ring_state.events.iter().skip(skipped).map(event).collect::<Vec<_>>(),
    })
}

/// Human-readable lines about replica syncs, and about partitions that are waiting for a lost replica to return.
fn lines(ring_state: &MergedRingState) -> Vec<String> {
    let summary = status_text::sync_summary(&ring_state.syncs).map(|text| format!("replica syncs: {text}"));
    let syncs = status_text::sync_lines(&ring_state.syncs, SYNCS_SHOWN).into_iter().map(|line| format!("  {line}"));
    summary.into_iter().chain(syncs).chain(status_text::waiting_lines(&ring_state.waiting)).collect()
}

fn node(member: &DevNode, ring_state: &MergedRingState) -> Value {
    let (state, detail) = member.display_state();
    json!({
        "node": member.name,
        "zone": member.zone,
        "state": state,
        "detail": detail,
        "http": member.address.map(|address| format!("http://{address}")),
        "pid": member.process.as_ref().map(|process| process.pid),
        "partitions": ring_state.owned_count(&member.name),
        "requests_per_second": round_to_tenths(member.requests_per_second),
        "log": member.log.display().to_string(),
    })
}

fn round_to_tenths(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

/// Renders a response: a table for `status`, otherwise its message and duration.
pub(super) fn text(response: &Value) -> String {
    match response["nodes"].as_array() {
        Some(nodes) => table(response, nodes),
        None => {
            format!("{} ({:.1} s)\n", display_value(&response["message"]), response["seconds"].as_f64().unwrap_or(0.0))
        }
    }
}

fn table(response: &Value, nodes: &[Value]) -> String {
    let mut out = format!("ring {} on {}\n", display_value(&response["ring"]), display_value(&response["nats"]));
    let _ = writeln!(out, "{}", row(["node", "zone", "state", "http", "pid", "partitions", "req/s"]));

    for node in nodes {
        let field_text = |field: &str| display_value(&node[field]);
        out += &row(["node", "zone", "state", "http", "pid", "partitions", "requests_per_second"].map(field_text));

        let detail = field_text("detail");
        let _ = if detail == "-" { writeln!(out) } else { writeln!(out, "  {detail}") };
    }

    let count = |name: &str| display_value(&response["partitions"][name]);
    let _ = writeln!(out, "{} of {} partitions served", count("served"), count("total"));

    for line in response["lines"].as_array().into_iter().flatten() {
        let _ = writeln!(out, "{}", display_value(line));
    }

    for event in response["events"].as_array().into_iter().flatten() {
        let _ = writeln!(out, "{:>8.1} s  {}", event["seconds"].as_f64().unwrap_or(0.0), display_value(&event["text"]));
    }

    out
}

fn row([node, zone, state, http, pid, partitions, rate]: [impl Display; 7]) -> String {
    format!("{node:<12} {zone:<5} {state:<10} {http:<23} {pid:>8} {partitions:>10} {rate:>7}")
}

fn display_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_a_table_and_anything_else_one_line() {
        let ring_state = MergedRingState::default();
        let mut member = DevNode::new("node-1".to_owned(), "a".to_owned(), 8081, "node-1.log".into());
        member.state = crate::cli::dev::node::DevNodeState::Exited("exit code 5: taken".to_owned());

        let status = json("r", "nats://x:1", Duration::ZERO, &[member], &ring_state);

        let text = text(&status);
        assert!(text.starts_with("ring r on nats://x:1\nnode "), "{text}");
        assert!(text.contains("ended") && text.contains("exit code 5: taken"), "{text}");
        assert!(text.contains("0 of 0 partitions served"), "{text}");
        assert_eq!(
            super::text(&json!({"ok": true, "message": "node-2 ended", "seconds": 1.26})),
            "node-2 ended (1.3 s)\n"
        );
    }
}
