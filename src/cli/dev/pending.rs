//! Commands whose response is deferred until they take effect. Does no I/O.

use serde_json::Value;

use super::control::COMMAND_TIMEOUT;
use super::node::{DevNode, DevNodeState};
use super::protocol;
use crate::types::Time;

pub(super) struct PendingCommand {
    /// NATS subject for the response.
    pub(super) reply: Option<String>,
    pub(super) node: String,
    /// Which of the node's processes the command applies to, as counted by `DevNode::incarnation`. For
    /// `CompleteWhen::Ready`, a later process also completes the command.
    pub(super) incarnation: u64,
    pub(super) until: CompleteWhen,
    pub(super) started: Time,
}

/// Condition that completes the command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CompleteWhen {
    Immediately,
    Ready,
    Exited,
}

impl PendingCommand {
    /// Returns the response once the command has succeeded, failed or timed out.
    pub(super) fn outcome(&self, members: &[DevNode], now: Time) -> Option<Value> {
        let name = &self.node;
        let member = members.iter().find(|member| member.name == *name)?;
        let elapsed = now.since(self.started);
        let succeed = |text: String| Some(protocol::success(name, &text, elapsed.as_secs_f64()));
        let detail = member.state.detail().unwrap_or_default();

        match (self.until, &member.state) {
            // Just thawed: the actual state is unknown until the next poll.
            (CompleteWhen::Immediately, DevNodeState::Unresponsive) => succeed(format!("{name} thawed")),
            (CompleteWhen::Immediately, state) => succeed(format!("{name} is {}", state.label())),
            (CompleteWhen::Ready, DevNodeState::Ready) if member.incarnation >= self.incarnation => {
                let address = member.address.map(|address| format!(" on http://{address}")).unwrap_or_default();
                succeed(format!("{name} is ready{address}"))
            }
            (CompleteWhen::Ready, DevNodeState::Exited(_))
                if member.incarnation >= self.incarnation && !member.restart_pending =>
            {
                Some(protocol::error_response("internal", &format!("{name} ended: {detail}")))
            }
            (CompleteWhen::Exited, DevNodeState::Exited(_)) => succeed(format!("{name} ended ({detail})")),
            (CompleteWhen::Exited, _) if member.incarnation > self.incarnation => {
                succeed(format!("{name} ended and was restarted"))
            }
            _ if elapsed > COMMAND_TIMEOUT => {
                let text = format!(
                    "timed out: {name} is still {} after {elapsed:.0?}: see {}",
                    member.state.label(),
                    member.log.display()
                );

                Some(protocol::error_response("timeout", &text))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn pending(until: CompleteWhen, incarnation: u64) -> PendingCommand {
        PendingCommand { reply: None, node: "node-1".to_owned(), incarnation, until, started: Time::ZERO }
    }

    fn member(incarnation: u64, state: DevNodeState) -> [DevNode; 1] {
        let mut member = DevNode::new("node-1".to_owned(), "a".to_owned(), 0, "node-1.log".into());
        member.incarnation = incarnation;
        member.state = state;
        [member]
    }

    fn message(response: &Value) -> &str {
        response["message"].as_str().unwrap()
    }

    #[test]
    fn restart_completes_only_with_the_next_process() {
        let restart = pending(CompleteWhen::Ready, 2);
        assert_eq!(restart.outcome(&member(1, DevNodeState::Ready), Time::ZERO), None);
        assert_eq!(restart.outcome(&member(1, DevNodeState::Exited("exit code 0".into())), Time::ZERO), None);

        let response = restart.outcome(&member(2, DevNodeState::Ready), Time::ZERO).unwrap();
        assert_eq!(message(&response), "node-1 is ready");

        let response =
            restart.outcome(&member(2, DevNodeState::Exited("exit code 5: taken".into())), Time::ZERO).unwrap();
        assert_eq!(protocol::error_of(&response), Some(("internal", "node-1 ended: exit code 5: taken")));
    }

    #[test]
    fn timeout_response_includes_the_current_state() {
        let stop = pending(CompleteWhen::Exited, 1);
        let limit = Time::ZERO + COMMAND_TIMEOUT;
        assert_eq!(stop.outcome(&member(1, DevNodeState::Draining), limit), None);

        let late = Time::from_nanos(limit.as_nanos() + 1);
        let response = stop.outcome(&member(1, DevNodeState::Draining), late).unwrap();
        let (code, text) = protocol::error_of(&response).unwrap();
        assert!(code == "timeout" && text.contains("draining") && text.contains("node-1.log"), "{text}");

        let ended = stop.outcome(&member(1, DevNodeState::Exited("exit code 0".into())), late).unwrap();
        assert_eq!(message(&ended), "node-1 ended (exit code 0)");
    }
}
