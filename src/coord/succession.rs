//! The part of `config` that decides between a new stateful ring and the files of an earlier one.
//!
//! A node that starts without files on an empty NATS cannot tell a first start from a loss, so it creates a ring. A node
//! that then returns with an earlier ring's files records itself as the *rival*, which stops the new ring. Its ring
//! replaces the new one if that is still *unused*. Otherwise both have acknowledged calls, and an operator must choose.
//! The first change and the rival both write `config` by compare-and-set, so exactly one of them comes first.
//!
//! Likewise, nodes with files cannot tell whether those are the latest, so they resume the ring in a new generation.
//! Once that may serve, it counts as a used ring, and a node with later files becomes its rival. So does a node whose
//! files are ahead of a rolled-back store on which others are serving.
//!
//! Each of these records applies to one generation, which a replacement ends.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::types::{Generation, NodeName};

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Succession {
    generation: Generation,
    /// The ring has not acknowledged a change yet.
    pub(crate) is_unused: bool,
    pub(crate) rival: Option<Rival>,
    /// The rivals whose rings an operator has given up.
    pub(crate) abandoned: BTreeSet<Rival>,
}

/// A node with the files of an earlier ring.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Rival {
    pub(crate) node: NodeName,
    /// That ring's ID.
    pub(crate) ring: Uuid,
    /// Random. Rollbacks can fork one ring several times in a generation.
    pub(crate) dispute: Uuid,
}

impl Default for Succession {
    fn default() -> Self {
        Self::new(Generation::new(1))
    }
}

impl Succession {
    pub(crate) fn new(generation: Generation) -> Self {
        Self { generation, is_unused: false, rival: None, abandoned: BTreeSet::new() }
    }

    /// This record, if it applies to `generation`.
    pub(crate) fn of(&self, generation: Generation) -> Option<&Self> {
        (self.generation == generation).then_some(self)
    }

    /// Gives up the rival's ring, if `node` is the rival.
    pub(crate) fn forget(&mut self, node: &NodeName) {
        let forgotten = self.rival.take_if(|rival| rival.node == *node);

        self.abandoned.extend(forgotten);
    }

    /// Whether an operator has given up the files of `ring` that have the record `saved`. Files that know of that
    /// choice are those that the operator has kept.
    pub(crate) fn has_abandoned(&self, ring: Uuid, saved: Option<&Self>) -> bool {
        let is_known = |rival: &Rival| saved.is_some_and(|saved| saved.abandoned.contains(rival));

        self.abandoned.iter().any(|rival| rival.ring == ring && !is_known(rival))
    }
}

/// The operator's choices. It must fit in an alert's detail.
pub(crate) fn describe_dispute(rival: &NodeName) -> String {
    format!(
        "{rival} has state that the ring has lacked since NATS lost its data. To return to that state, stop all nodes, \
         delete the bucket, move the files of the ring's present members away, and start those last. To give it up, \
         run 'nats-ring forget {rival}'"
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn after_forgetting(mut succession: Succession, dispute: u128) -> Succession {
        let node = NodeName::new("a").unwrap();
        succession.rival = Some(Rival { node: node.clone(), ring: Uuid::nil(), dispute: Uuid::from_u128(dispute) });
        succession.forget(&node);

        succession
    }

    #[test]
    fn a_choice_gives_up_only_the_files_that_were_saved_without_it() {
        let before = Succession::default();
        let once = after_forgetting(before.clone(), 1);
        let twice = after_forgetting(once.clone(), 2);

        assert!(once.has_abandoned(Uuid::nil(), None));
        assert!(once.has_abandoned(Uuid::nil(), Some(&before)));
        assert!(twice.has_abandoned(Uuid::nil(), Some(&once)));

        assert!(!once.has_abandoned(Uuid::max(), None));
        assert!(!once.has_abandoned(Uuid::nil(), Some(&once)));
        assert!(!once.has_abandoned(Uuid::nil(), Some(&twice)));
    }
}
