//! Checks the invariants across all replicas, using only the write history and each service's contents.

use std::collections::BTreeMap;

use super::service::{Entries, SimService};
use crate::replica::ReplicatedChange;
use crate::types::{Epoch, Version};

/// A write's predecessor, and the entries after applying the write.
#[derive(Debug)]
struct HistoryNode {
    after: Version,
    entries: Entries,
}

/// Records every write, and checks replicas against that history.
#[derive(Debug, Default)]
pub(super) struct HistoryChecker {
    history: BTreeMap<Version, HistoryNode>,
    /// The newest write reported as committed. Its ancestors are committed too.
    committed: Option<Version>,
    /// When each epoch's owner began to serve.
    began: BTreeMap<Epoch, u64>,
    pub(super) commits: u64,
}

impl HistoryChecker {
    /// Records a write that an owner made on top of `after`.
    pub(super) fn wrote(&mut self, after: Version, change: &ReplicatedChange) -> Result<(), String> {
        let mut service = SimService { entries: self.entries_at(after).cloned().unwrap_or_default() };
        service.change(change);

        let entry = HistoryNode { after, entries: service.entries };
        match self.history.insert(change.version, entry) {
            Some(_) => Err(format!("duplicate version: {} identifies two writes", change.version)),
            None => Ok(()),
        }
    }

    /// The entries at `version`, or `None` before the first write.
    fn entries_at(&self, version: Version) -> Option<&Entries> {
        self.history.get(&version).map(|entry| &entry.entries)
    }

    /// Whether the history up to `version` includes `through`.
    pub(super) fn includes(&self, version: Version, through: Version) -> bool {
        let mut at = version;
        while at > through {
            let Some(entry) = self.history.get(&at) else { return false };
            at = entry.after;
        }

        at == through
    }

    /// Records a commit, and checks that it does not diverge from earlier ones.
    pub(super) fn committed(&mut self, version: Version) -> Result<(), String> {
        let before = self.committed.unwrap_or_default();
        if self.committed.is_none() || self.includes(version, before) {
            self.committed = Some(version);
            self.commits += 1;
            return Ok(());
        }

        if self.includes(before, version) {
            return Ok(());
        }

        Err(format!("commits diverged: {version} does not extend {before}"))
    }

    /// Records that the owner of `epoch` began to serve.
    pub(super) fn began(&mut self, epoch: Epoch, at_ms: u64) {
        self.began.entry(epoch).or_insert(at_ms);
    }

    /// Checks a response to a request that the owner of `epoch` executed at `executed_ms`.
    pub(super) fn check_response(&self, epoch: Epoch, executed_ms: u64, tail: Version) -> Result<(), String> {
        let later = self.began.range(epoch.next()..).find(|(_, at_ms)| **at_ms < executed_ms);
        if let Some((later, at_ms)) = later {
            return Err(format!(
                "request executed after a later owner began: {epoch} at {executed_ms} ms, {later} at {at_ms} ms"
            ));
        }

        let committed = self.committed.unwrap_or_default();
        match self.includes(committed, tail) || !self.history.contains_key(&tail) {
            true => Ok(()),
            false => Err(format!("responded with uncommitted state while suspended: {tail} is not in {committed}")),
        }
    }

    /// Resets the committed version, because no replica survived.
    pub(super) fn all_lost(&mut self) {
        self.committed = None;
    }

    /// Checks that a replica at `at` has every committed write.
    pub(super) fn has_committed(&self, at: Version) -> Result<(), String> {
        match self.committed {
            Some(committed) if !self.includes(at, committed) => {
                Err(format!("{committed} is committed, and not in {at}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the service holds exactly the state at `at`: every write applied once, in order.
    pub(super) fn is_exact(&self, at: Version, service: &SimService) -> Result<(), String> {
        let nothing = Entries::new();
        let expected = self.entries_at(at).unwrap_or(&nothing);
        if *expected == service.entries {
            return Ok(());
        }

        Err(format!("at {at} holds {:?} instead of {expected:?}", service.entries))
    }
}
