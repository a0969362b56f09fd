//! Keeps a node that lacks a backing store of the other members from answering as if there were no database.
//!
//! A node rejects exactly those commands for which another member would use a database and it would not, so stores can
//! still be added and removed in a rolling restart. Start at `MissingStores::check`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use crate::cache::protocol::command::Command;
use crate::service::ServiceError;
use crate::types::{ErrorCode, NodeName, ServiceFacts, StoreFacts};

/// For each access that this node lacks for a prefix, a member that has it.
#[derive(Default)]
struct MissingAccess {
    loader: Option<NodeName>,
    writer: Option<NodeName>,
}

/// The stores of the other members, compared with this node's.
#[derive(Default)]
pub(in crate::cache) struct MissingStores {
    /// Spares the commands of a correctly configured node the lock.
    is_any_missing: AtomicBool,
    by_prefix: RwLock<BTreeMap<Vec<u8>, MissingAccess>>,
}

impl MissingStores {
    pub(in crate::cache) fn update(&self, own: &[StoreFacts], peers: &BTreeMap<NodeName, ServiceFacts>) {
        let mut by_prefix = BTreeMap::<Vec<u8>, MissingAccess>::new();
        let mut is_any_missing = false;

        // This node's own stores are listed too, because they take keys away from a shorter prefix.
        for store in own {
            by_prefix.insert(store.prefix.clone(), MissingAccess::default());
        }

        for (node, facts) in peers {
            for store in &facts.stores {
                let own_store = own.iter().find(|own| own.prefix == store.prefix);
                let missing = by_prefix.entry(store.prefix.clone()).or_default();

                if own_store.is_none() {
                    missing.loader = Some(node.clone());
                    is_any_missing = true;
                }

                if store.has_writer && !own_store.is_some_and(|own| own.has_writer) {
                    missing.writer = Some(node.clone());
                    is_any_missing = true;
                }
            }
        }

        *self.by_prefix.write() = by_prefix;
        self.is_any_missing.store(is_any_missing, Ordering::Relaxed);
    }

    #[inline]
    pub(in crate::cache) fn is_empty(&self) -> bool {
        !self.is_any_missing.load(Ordering::Relaxed)
    }

    /// Rejects a key that has a store here, if another member has a store with a longer prefix for it. This node would
    /// use the wrong table.
    pub(in crate::cache) fn check_backed_key(&self, key: &[u8]) -> Result<(), ServiceError> {
        let is_cached = false;
        if self.is_empty() { Ok(()) } else { self.check(key, &Command::Get, is_cached) }
    }

    /// Rejects a command that needs a database which this node lacks.
    #[cold]
    pub(super) fn check(&self, key: &[u8], command: &Command<'_>, is_cached: bool) -> Result<(), ServiceError> {
        let by_prefix = self.by_prefix.read();
        // Of the prefixes of one key, the longest sorts last.
        let Some((prefix, missing)) = by_prefix.iter().rfind(|(prefix, _)| key.starts_with(prefix)) else {
            return Ok(());
        };

        let peer = match missing {
            MissingAccess { writer: Some(peer), .. } if command.needs_backing_write() => peer,
            MissingAccess { loader: Some(peer), .. } if command.needs_entry() && !is_cached => peer,
            _ => return Ok(()),
        };

        let prefix = String::from_utf8_lossy(prefix);
        let message = format!(
            "the key's owner lacks the database that '{peer}' uses for the prefix '{prefix}'; give all \
             nodes the same [store] settings, or forget that node if it is gone"
        );
        Err(ServiceError::not_executed(ErrorCode::Unavailable, message))
    }
}
