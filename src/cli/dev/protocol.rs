//! Encoding of commands to a running `dev`, and of their responses. Commands come from key presses or a second
//! terminal. Does no I/O.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ControlCommand {
    Add(Option<String>),
    OnNode(NodeOperation, String),
    Status,
}

/// An operation on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeOperation {
    Stop,
    Kill,
    Restart,
    Freeze,
    Thaw,
}

const OPERATION_NAMES: [(NodeOperation, &str); 5] = [
    (NodeOperation::Stop, "stop"),
    (NodeOperation::Kill, "kill"),
    (NodeOperation::Restart, "restart"),
    (NodeOperation::Freeze, "freeze"),
    (NodeOperation::Thaw, "thaw"),
];

/// Request payload, such as `{"node":"node-2"}`. An empty payload is treated as `{}`.
#[derive(Default, Serialize, Deserialize)]
struct ControlPayload {
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
}

impl ControlCommand {
    /// Last token of the subject.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Add(_) => "add",
            Self::Status => "status",
            Self::OnNode(operation, _) => {
                OPERATION_NAMES.iter().find(|(candidate, _)| candidate == operation).map_or("", |(_, name)| name)
            }
        }
    }

    /// The request's payload.
    pub(super) fn body(&self) -> String {
        let node = match self {
            Self::Add(node) => node.clone(),
            Self::OnNode(_, node) => Some(node.clone()),
            Self::Status => None,
        };

        serde_json::to_string(&ControlPayload { node }).unwrap_or_default()
    }

    /// Parses a command from the last subject token and the payload. The error is a message for the user.
    pub(super) fn parse(name: &str, payload: &[u8]) -> Result<Self, String> {
        let blank = payload.iter().all(u8::is_ascii_whitespace);
        let body =
            if blank { Ok(ControlPayload::default()) } else { serde_json::from_slice::<ControlPayload>(payload) };
        let node =
            body.map_err(|error| format!("the payload must be JSON such as {{\"node\":\"node-2\"}}: {error}"))?.node;

        match name {
            "add" => return Ok(Self::Add(node)),
            "status" => return Ok(Self::Status),
            _ => {}
        }

        let Some((operation, _)) = OPERATION_NAMES.iter().find(|(_, candidate)| *candidate == name) else {
            let operations: Vec<&str> = OPERATION_NAMES.iter().map(|(_, name)| *name).collect();
            return Err(format!("unknown command '{name}': expected add, {} or status", operations.join(", ")));
        };

        let node = node.ok_or_else(|| format!("'{name}' needs a node name, such as {{\"node\":\"node-2\"}}"))?;
        Ok(Self::OnNode(*operation, node))
    }
}

/// Subject prefix for commands, which are sent to `<ring>.dev.<command>`.
pub(super) fn subject_prefix(ring: &str) -> String {
    format!("{ring}.dev")
}

/// Builds a success response.
pub(super) fn success(node: &str, text: &str, seconds: f64) -> Value {
    json!({ "ok": true, "node": node, "message": text, "seconds": (seconds * 1000.0).round() / 1000.0 })
}

/// Builds an error response, in the same JSON format as a node's.
pub(super) fn error_response(code: &str, message: &str) -> Value {
    json!({ "error": { "code": code, "message": message } })
}

/// Returns the code and message of an error response.
pub(super) fn error_of(response: &Value) -> Option<(&str, &str)> {
    let error = response.get("error")?;
    Some((error["code"].as_str().unwrap_or("internal"), error["message"].as_str().unwrap_or("no reason given")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn commands_round_trip() {
        let operations = OPERATION_NAMES.map(|(operation, _)| ControlCommand::OnNode(operation, "node-2".to_owned()));
        let others = [ControlCommand::Add(None), ControlCommand::Add(Some("spare".to_owned())), ControlCommand::Status];
        for command in operations.into_iter().chain(others) {
            assert_eq!(ControlCommand::parse(command.name(), command.body().as_bytes()), Ok(command));
        }

        assert_eq!(ControlCommand::parse("status", b" "), Ok(ControlCommand::Status));
    }

    #[test]
    fn parse_errors_name_the_problem() {
        assert!(ControlCommand::parse("explode", b"{}").unwrap_err().contains("'explode': expected add, stop, kill"));
        assert!(ControlCommand::parse("kill", b"").unwrap_err().contains("'kill' needs a node"));
        assert!(ControlCommand::parse("kill", b"node-2").unwrap_err().contains("payload must be"));
        assert_eq!(
            error_of(&error_response("not_found", "there is no node 'x'")),
            Some(("not_found", "there is no node 'x'"))
        );
        assert_eq!(error_of(&success("a", "b", 1.0)), None);
    }
}
