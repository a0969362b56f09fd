//! Imports states, timers, messages and stream positions into a stateful ring. Each reply waits for the replicas.
//!
//! The positions come first, so that no state is stored without them. From then until the last step, the partitions
//! know that the import is unfinished, and do not consume.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use super::connection::RingConnection;
use super::format::fields::wall_time;
use super::format::reader::NumberedRecord;
use super::format::state::StateRecord;
use super::target::{Outcome, Target};
use crate::cli::common::client::call_failure;
use crate::cli::common::exit::{CliError, Code};
use crate::rpc::CallError;
use crate::state::{PositionImportId, SourcePosition, StateBackupClient};

pub(super) struct StateTarget<'a> {
    connection: &'a RingConnection,
    state: StateBackupClient,
    prefix: &'a str,
    overwrite: bool,
    /// `None` if the file has no stream positions.
    import_id: Option<PositionImportId>,
}

impl<'a> StateTarget<'a> {
    pub(super) async fn open(
        connection: &'a RingConnection,
        prefix: &'a str,
        overwrite: bool,
    ) -> Result<Self, CliError> {
        Ok(Self { connection, state: connection.state()?, prefix, overwrite, import_id: None })
    }

    /// Asks all partitions, so that none stores positions that another one rejects.
    async fn check_ring_accepts(&self, id: &PositionImportId) -> Result<(), CliError> {
        let censuses = self.connection.query_all(|partition| self.state.census(partition, "")).await?;
        let checked = censuses.iter().try_for_each(|census| census.check_import(id));

        checked.map_err(|problem| CliError::new(Code::NotSafe, problem))
    }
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

    async fn begin(&mut self, keyless: &[NumberedRecord<StateRecord>]) -> Result<(), CliError> {
        let positions = complete_positions(keyless)?;
        if positions.is_empty() {
            return Ok(());
        }

        let id = PositionImportId::new(&positions, self.prefix).map_err(|error| call_failure(error.into()))?;
        self.check_ring_accepts(&id).await?;

        let origin = keyless.iter().find_map(|numbered| match &numbered.record {
            StateRecord::Position { origin, .. } => origin.as_ref(),
            _ => None,
        });

        let import = |partition| self.state.import_positions(partition, &id, &positions, origin);
        let keeps_ids = self.connection.query_all(import).await?;

        if keeps_ids.contains(&false) {
            let cause =
                if origin.is_some() { "a node runs release 0.5 or earlier" } else { "the file has no turn IDs" };
            let _ =
                writeln!(io::stderr(), "nats-ring: {cause}, so the turns since the export may publish under new IDs");
        }

        self.import_id = Some(id);
        Ok(())
    }

    async fn store(
        &mut self,
        batch: &[NumberedRecord<StateRecord>],
    ) -> Result<Vec<Result<Outcome, CallError>>, CliError> {
        let now = wall_time();
        let items = batch.iter().filter_map(|numbered| numbered.record.to_item(now));
        let replies = self.state.import(items, self.overwrite).await.map_err(|error| call_failure(error.into()))?;

        let outcome = |is_stored| if is_stored { Outcome::Stored } else { Outcome::Existing };
        Ok(replies.into_iter().map(|reply| reply.map(outcome)).collect())
    }

    async fn finish(self) -> Result<u64, CliError> {
        if let Some(id) = &self.import_id {
            self.connection.query_all(|partition| self.state.finish_import(partition, id)).await?;
        }

        Ok(0)
    }
}
