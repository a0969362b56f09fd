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
use super::target::{Outcome, Target};
use crate::cli::common::client::call_failure;
use crate::cli::common::exit::{CliError, Code};
use crate::rpc::CallError;
use crate::state::{ImportPlan, SourcePosition, StateBackupClient};

pub(super) struct StateTarget<'a> {
    connection: &'a RingConnection,
    state: StateBackupClient,
    overwrite: bool,
    plan: ImportPlan,
}

impl<'a> StateTarget<'a> {
    /// Begins the import, if all partitions accept it.
    pub(super) async fn open(
        connection: &'a RingConnection,
        CheckedFile { keyless, mut summary }: CheckedFile<StateRecord>,
        prefix: &str,
        overwrite: bool,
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
        check_earlier_imports(&plan, overwrite)?;

        let keeps_ids = connection.query_all(|partition| state.begin_import(partition, &plan)).await?;

        if keeps_ids.contains(&false) {
            let warning = "the file has no turn IDs, so the turns since the export may publish under new IDs";
            let _ = writeln!(io::stderr(), "nats-ring: {warning}");
        }

        Ok(Self { connection, state, overwrite, plan })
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
        let items = batch.iter().filter_map(|numbered| numbered.record.to_item(numbered.line, now));
        let replies =
            self.state.import(&self.plan, items, self.overwrite).await.map_err(|error| call_failure(error.into()))?;

        let outcome = |is_stored| if is_stored { Outcome::Stored } else { Outcome::Existing };
        Ok(replies.into_iter().map(|reply| reply.map(outcome)).collect())
    }

    async fn finish(self) -> Result<u64, CliError> {
        self.connection.query_all(|partition| self.state.finish_import(partition, &self.plan)).await?;

        Ok(0)
    }
}
