//! Imports states, timers, sends, jobs, messages and stream positions into a stateful ring. Each reply waits for the
//! replicas.
//!
//! The positions come first, so that no state is stored without them. `ImportPlan` says whether the partitions pause
//! from then until the last step.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use super::batches::CheckedFile;
use super::connection::RingConnection;
use super::format::fields::wall_time;
use super::format::reader::NumberedRecord;
use super::format::state::StateRecord;
use super::target::{OnExisting, Outcome, Target};
use crate::cli::common::client::call_failure;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::printable;
use crate::rpc::CallError;
use crate::state::{ImportOutcome, ImportPlan, SourcePosition, StateBackupClient};
use crate::types::key_text;

/// Keeps the error readable if a whole ring differs from the file.
const NAMED_KEYS_MAX: usize = 100;

/// The keys whose state or timers in the ring differ from the file.
#[derive(Default)]
struct DifferentKeys {
    count: usize,
    /// The first ones, in quotes.
    names: Vec<String>,
}

impl DifferentKeys {
    fn add(&mut self, key: &[u8]) {
        self.count += 1;

        if self.names.len() < NAMED_KEYS_MAX {
            self.names.push(format!("'{}'", printable(&key_text(key))));
        }
    }

    fn require_none(&self) -> Result<(), CliError> {
        let names = match self.count - self.names.len() {
            _ if self.count == 0 => return Ok(()),
            0 => self.names.join(", "),
            more => format!("{} and {more} more", self.names.join(", ")),
        };

        let message = format!(
            "these keys have another state or other timers than in the file, and were not imported: {names}; finish \
             the import with --overwrite to replace them, or with --skip-existing to keep them"
        );

        Err(CliError::new(Code::NotSafe, message))
    }
}

pub(super) struct StateTarget<'a> {
    connection: &'a RingConnection,
    state: StateBackupClient,
    on_existing: OnExisting,
    plan: ImportPlan,
    different: DifferentKeys,
}

impl<'a> StateTarget<'a> {
    /// Begins the import, if all partitions accept it.
    pub(super) async fn open(
        connection: &'a RingConnection,
        CheckedFile { keyless, mut summary }: CheckedFile<StateRecord>,
        prefix: &str,
        on_existing: OnExisting,
    ) -> Result<Self, CliError> {
        summary.positions = complete_positions(&keyless)?;
        summary.origin = keyless.into_iter().find_map(|numbered| match numbered.record {
            StateRecord::Position { origin, .. } => origin,
            _ => None,
        });

        let state = connection.state()?;
        let censuses = connection.query_all(|partition| state.census(partition, "")).await?;
        let plan =
            ImportPlan::new(summary, prefix, &censuses).map_err(|problem| CliError::new(Code::NotSafe, problem))?;
        check_earlier_imports(&plan, on_existing == OnExisting::Overwrite)?;

        let keeps_ids = connection.query_all(|partition| state.begin_import(partition, &plan)).await?;

        if keeps_ids.contains(&false) {
            let warning = "the file has no turn IDs, so the turns since the export may publish under new IDs";
            let _ = writeln!(io::stderr(), "nats-ring: {warning}");
        }

        Ok(Self { connection, state, on_existing, plan, different: DifferentKeys::default() })
    }
}

fn check_earlier_imports(plan: &ImportPlan, overwrite: bool) -> Result<(), CliError> {
    const IGNORED: &str = "the ring has imported this file with sends or jobs before, and skips all of its records";
    const PAUSED: &str = "the import of another file is unfinished, so the ring runs no timers, sends, jobs or messages; \
                          repeat that import, or use a new ring";

    if plan.is_ignored() && overwrite {
        return Err(CliError::new(Code::NotSafe, format!("{IGNORED}; to go back to the file, use a new ring")));
    }

    if let Some(warning) = plan.is_ignored().then_some(IGNORED).or(plan.leaves_ring_paused().then_some(PAUSED)) {
        let _ = writeln!(io::stderr(), "nats-ring: {warning}");
    }

    Ok(())
}

/// Returns the positions in the order of their partitions, provided that they are all of one export.
fn complete_positions(records: &[NumberedRecord<StateRecord>]) -> Result<Vec<SourcePosition>, CliError> {
    let mut positions = BTreeMap::new();

    for NumberedRecord { line, record, .. } in records {
        let StateRecord::Position { position, .. } = record else { continue };

        let has_other_layout = positions.values().next().is_some_and(|first: &SourcePosition| {
            first.partitions != position.partitions || first.key_hash != position.key_hash
        });

        if has_other_layout || positions.insert(position.partition, position.clone()).is_some() {
            let message = format!("line {line}: the stream position belongs to another export; import one at a time");
            return Err(CliError::new(Code::Usage, message));
        }
    }

    if let Some(first) = positions.values().next()
        && let Some(missing) = first.partitions.ids().find(|partition| !positions.contains_key(partition))
    {
        let message = format!("the file lacks the stream position of partition {missing}; keep all of them or none");
        return Err(CliError::new(Code::Usage, message));
    }

    Ok(positions.into_values().collect())
}

impl Target for StateTarget<'_> {
    type Record = StateRecord;

    async fn store(
        &mut self,
        batch: &[NumberedRecord<StateRecord>],
    ) -> Result<Vec<Result<Outcome, CallError>>, CliError> {
        let now = wall_time();
        let items = Vec::from_iter(batch.iter().filter_map(|numbered| numbered.record.to_item(numbered.line, now)));
        let keys = Vec::from_iter(items.iter().map(|(key, _)| key.clone()));

        let replies = self.state.import(&self.plan, items.into_iter(), self.on_existing == OnExisting::Overwrite).await;
        let replies = replies.map_err(|error| call_failure(error.into()))?;

        for (key, reply) in keys.iter().zip(&replies) {
            if matches!(reply, Ok(ImportOutcome::Different)) && self.on_existing == OnExisting::Compare {
                self.different.add(key);
            }
        }

        let outcome = |outcome| if outcome == ImportOutcome::Stored { Outcome::Stored } else { Outcome::Existing };
        Ok(replies.into_iter().map(|reply| reply.map(outcome)).collect())
    }

    async fn finish(self) -> Result<u64, CliError> {
        // A paused ring stays paused. Otherwise timers would fire, and fire again after an import with `--overwrite`.
        self.different.require_none()?;

        self.connection.query_all(|partition| self.state.finish_import(partition, &self.plan)).await?;

        Ok(0)
    }
}
