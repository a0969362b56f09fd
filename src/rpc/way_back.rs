//! Answers that go back the way their request came: by the node that a plain client reached.
//!
//! An owner mostly answers a client directly. Where clients are in another account the server forbids to pass their reply subject on; and in
//! a cluster an answer by a third server can be there before the client's new subscription is, and is lost. So the owner answers a subject
//! of the node that was reached, which has the client's within.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use super::bus::{Bus, Message};
use super::server::{Refusal, plain_message};
use crate::types::{NodeId, PartitionId};

const INTENT: &str = "back-";
const UNHEARD: &str = "Nats-Ring-Unheard";
/// Replies to other accounts, over gateways, and to the server itself: no client may name them in a message.
const RESERVED: [&str; 3] = ["_R_.", "_GR_.", "$"];

/// Whether an answer to this client has to go by the node that it reached.
pub(super) fn is_needed(bus: &dyn Bus, reply: &str) -> bool {
    bus.is_clustered() || RESERVED.iter().any(|prefix| reply.starts_with(prefix))
}

/// Where the owner of the partition answers, whose subject this is, so that the client gets it by `me`.
pub(super) fn by(me: &NodeId, owner_subject: &str, (partition, reply): (PartitionId, &str)) -> String {
    let ring = owner_subject.split('.').next().unwrap_or_default();
    let (start, client) = (me.incarnation.token(), BASE64.encode(reply));
    format!("{ring}.node.{}.{start}.{INTENT}{partition}-{client}", me.node)
}

/// Whether [`by`] made it.
pub(super) fn leads_to_node(subject: &str) -> bool {
    super::subject::last_token(subject).starts_with(INTENT)
}

/// Marks the server's own word that nobody hears a subject, which it sends to where an answer was to go.
pub(super) fn unheard() -> (String, String) {
    (UNHEARD.to_owned(), "503".to_owned())
}

/// What a client gets for what came back: the owner's answer, or why there is none, which `lost` may know better.
pub(crate) fn to_client(client: String, message: Message, lost: impl FnOnce() -> Option<String>) -> Message {
    if message.headers.iter().any(|(name, _)| name == UNHEARD) {
        let reason = lost().unwrap_or_else(|| "the partition's owner is not reachable".to_owned());
        return plain_message(client, Err(Refusal::NotExecuted(reason)));
    }
    Message { subject: client, reply: None, ..message }
}

/// Whom an answer is for that came by this token of the node's subject, and of which partition it is.
pub(crate) fn client(token: &str) -> Option<(PartitionId, String)> {
    let (partition, reply) = token.strip_prefix(INTENT)?.split_once('-')?;
    let reply = String::from_utf8(BASE64.decode(reply).ok()?).ok()?;
    Some((PartitionId::new(partition.parse().ok()?), reply))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::rpc::subject;
    use crate::types::{Incarnation, NodeName, RingName};

    #[test]
    fn an_answer_by_the_way_back_names_the_client_in_one_token_of_the_nodes_subject() {
        let me = NodeId { node: NodeName::new("a").unwrap(), incarnation: Incarnation { start: 3, id: Uuid::nil() } };
        let subject = by(&me, "orders.node.b.1-x", (PartitionId::new(7), "_R_.x7/Zoë.9"));
        let own = subject::node(&RingName::new("orders").unwrap(), &me);
        let token = subject.strip_prefix(&format!("{own}.")).unwrap();
        assert!(!token.contains('.'), "{subject}");
        assert_eq!(client(token), Some((PartitionId::new(7), "_R_.x7/Zoë.9".to_owned())));
        assert_eq!((client("call"), client("back-7-%")), (None, None));
    }

    #[test]
    fn that_nobody_hears_the_owner_is_told_and_never_an_empty_answer() {
        let answer = Message { payload: "1".into(), ..Message::default() };
        assert_eq!(to_client("c".to_owned(), answer, || None).payload, "1");
        for (lost, expected) in
            [(None, "not reachable"), (Some("all replicas are lost".to_owned()), "all replicas are lost")]
        {
            let message = Message { headers: vec![unheard()], ..Message::default() };
            let unheard = String::from_utf8(to_client("c".to_owned(), message, || lost).payload.to_vec()).unwrap();
            assert!(unheard.contains("unavailable") && unheard.contains(expected), "{unheard}");
        }
    }
}
