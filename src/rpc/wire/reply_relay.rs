//! Reply relay: returns a response through the node that a plain client reached.
//!
//! An owner normally replies to the client directly, which fails in two cases. If the client is in another account, the
//! NATS server forbids forwarding its reply subject. In a cluster, a reply through a third server can arrive before the
//! client's new subscription has propagated, and is lost. In both cases the owner replies instead to the node that
//! received the request.
//!
//! That node usually awaits the response in its inbox (`server::forward`). If too many responses are awaited, it uses a
//! *relay subject*, in which the client's reply subject is encoded.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use super::bus::{Bus, Message};
use crate::types::{NodeId, PartitionId};

/// Starts a relay subject's last token: `back-<partition>-<client's reply subject in base64>`.
const TOKEN_PREFIX: &str = "back-";
const NO_RESPONDERS_HEADER: &str = "Nats-Ring-Unheard";
/// Prefixes of reply subjects for other accounts, gateways and the server itself. Clients may not use them in a
/// message.
const RESERVED_PREFIXES: [&str; 3] = ["_R_.", "_GR_.", "$"];

/// Whether the response to this client must be relayed.
pub(in crate::rpc) fn is_needed(bus: &dyn Bus, reply: &str) -> bool {
    bus.is_clustered() || RESERVED_PREFIXES.iter().any(|prefix| reply.starts_with(prefix))
}

/// Builds the subject on which the owner replies so that `relay_node` can relay the response to `reply`.
pub(in crate::rpc) fn relay_subject(
    relay_node: &NodeId,
    owner_subject: &str,
    partition: PartitionId,
    reply: &str,
) -> String {
    let ring = owner_subject.split('.').next().unwrap_or_default();
    let node = relay_node.node.as_str();
    let incarnation = relay_node.incarnation.token();
    let client = BASE64.encode(reply);

    let mut digits = core::fmt::NumBuffer::new();
    let partition = partition.get().format_into(&mut digits);

    [ring, ".node.", node, ".", incarnation.as_str(), ".", TOKEN_PREFIX, partition, "-", client.as_str()].concat()
}

/// Whether the subject was built by [`relay_subject`].
pub(in crate::rpc) fn is_relay_subject(subject: &str) -> bool {
    let mut tokens = subject.split('.');
    super::subject::last_token(subject).starts_with(TOKEN_PREFIX)
        && tokens.nth(1) == Some("node")
        && tokens.count() == 3
}

/// The header that marks the NATS server's "no responders" status, which it sends to the reply subject.
pub(in crate::rpc) fn no_responders_header() -> (String, String) {
    (NO_RESPONDERS_HEADER.to_owned(), "503".to_owned())
}

/// Whether the message is the NATS server's "no responders" status.
pub(crate) fn is_no_responders(message: &Message) -> bool {
    message.headers.iter().any(|(name, _)| name == NO_RESPONDERS_HEADER)
}

/// Parses the last token of a relay subject into the partition and the client's reply subject.
pub(crate) fn parse_relay_token(token: &str) -> Option<(PartitionId, String)> {
    let (partition, reply) = token.strip_prefix(TOKEN_PREFIX)?.split_once('-')?;
    let reply = String::from_utf8(BASE64.decode(reply).ok()?).ok()?;
    Some((PartitionId::new(partition.parse().ok()?), reply))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::rpc::wire::subject;
    use crate::types::{Incarnation, NodeName, RingName};

    #[test]
    fn a_relay_subject_encodes_the_client_in_one_token() {
        let relay_node =
            NodeId { node: NodeName::new("a").unwrap(), incarnation: Incarnation { start: 3, id: Uuid::nil() } };
        let subject = relay_subject(&relay_node, "orders.node.b.1-x", PartitionId::new(7), "_R_.x7/Zoë.9");
        let node_subject = subject::node(&RingName::new("orders").unwrap(), &relay_node);
        let token = subject.strip_prefix(&format!("{node_subject}.")).unwrap();
        assert!(!token.contains('.'), "{subject}");
        assert_eq!(parse_relay_token(token), Some((PartitionId::new(7), "_R_.x7/Zoë.9".to_owned())));
        assert_eq!((parse_relay_token("call"), parse_relay_token("back-7-%")), (None, None));
    }
}
