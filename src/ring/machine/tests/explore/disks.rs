//! The invariants of a ring with data directories: no partition comes to depend on one node's disk, and no takeover
//! trusts the files of one node alone. The replicas hold no data, so each is as good as any other.

use std::collections::BTreeSet;

use super::coverage::{CoverageEvent, Tally};
use super::state::{InFlightWrite, State};
use crate::coord::{Claim, ClaimState, Key, Record};
use crate::ring::io::{Input, RecoveryTerms, YieldCause};
use crate::ring::machine::tests::invariants::{Checked, GroundTruth};
use crate::types::{Epoch, NodeId, PartitionId};

fn count_names(claim: &Claim) -> usize {
    BTreeSet::from_iter(claim.replicas.iter().chain(&claim.eligible).map(|id| &id.node)).len()
}

impl State {
    /// Checks and records the nodes that a write lists, just before the store applies it.
    pub(super) fn list_nodes(&mut self, write: &InFlightWrite, tally: &mut Tally) -> Checked {
        let (Key::Own(partition), Record::Own(claim)) = (&write.key, &write.record) else { return Ok(()) };
        if !self.scenario.has_disks {
            return Ok(());
        }

        let kv = self.kv.make_mut();
        let count_before = kv.claim(*partition).map_or(0, count_names);

        if count_before >= 2 && count_names(claim) < 2 {
            return Err(format!("partition {partition} depends on one disk: {claim:?}"));
        }

        if claim.state == ClaimState::Held {
            kv.former_members.extend(claim.replicas.iter().map(|id| (*partition, id.clone())));
        }

        if !claim.eligible.is_empty() {
            tally.count(CoverageEvent::LeftEligible);
        }

        Ok(())
    }

    /// The outcome of a takeover that these `survivors` have answered.
    pub(super) fn finish_recovery(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        survivors: Vec<NodeId>,
        terms: Option<RecoveryTerms>,
        tally: &mut Tally,
    ) -> Result<Input, String> {
        if let Some(terms) = terms {
            let has_confirmed = survivors.iter().any(|id| terms.confirmed.contains(id));
            if !has_confirmed && survivors.len() < terms.answers_needed {
                return Ok(Input::RecoveryYielded { partition, epoch, cause: YieldCause::Unanswered(String::new()) });
            }

            // Each incarnation of the model is a process of its own.
            let has_kept_running = |id: &NodeId| self.kv.former_members.contains(&(partition, id.clone()));
            if !survivors.iter().any(has_kept_running) {
                tally.count(CoverageEvent::RecoveredFromFiles);

                if survivors.len() < 2 {
                    return Err(format!("partition {partition} continues from the files of {survivors:?} alone"));
                }
            }
        }

        Ok(Input::Recovered { partition, epoch, result: Ok(survivors) })
    }
}
