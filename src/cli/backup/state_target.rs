//! Imports states, timers, messages and stream positions into a stateful ring. Each reply waits for the replicas.

use std::collections::BTreeMap;

use super::connection::RingConnection;
use super::format::fields::wall_time;
use super::format::reader::NumberedRecord;
use super::format::state::StateRecord;
use super::target::{Outcome, Target};
use crate::cli::common::client::call_failure;
use crate::cli::common::exit::{CliError, Code};
use crate::rpc::CallError;
use crate::state::{SourcePosition, StateBackupClient};
use crate::types::PartitionId;

pub(super) struct StateTarget<'a> {
    connection: &'a RingConnection,
    state: StateBackupClient,
    overwrite: bool,
    has_consumed: bool,
    /// They are stored last, because each partition needs all of them.
    positions: BTreeMap<PartitionId, SourcePosition>,
}

impl<'a> StateTarget<'a> {
    pub(super) async fn open(connection: &'a RingConnection, overwrite: bool) -> Result<Self, CliError> {
        let state = connection.state()?;
        let censuses = connection.query_all(|partition| state.census(partition, "")).await?;
        let has_consumed = censuses.iter().any(|census| census.has_consumed);

        Ok(Self { connection, state, overwrite, has_consumed, positions: BTreeMap::new() })
    }

    fn add_position(&mut self, line: u64, position: &SourcePosition) -> Result<(), CliError> {
        if self.has_consumed {
            let message = "the file has stream positions, but the ring has begun to consume a stream, so messages \
                           would be skipped or applied twice; import into a new ring that runs without --consume";
            return Err(CliError::new(Code::NotSafe, message));
        }

        let has_other_layout = self
            .positions
            .values()
            .next()
            .is_some_and(|first| first.partitions != position.partitions || first.key_hash != position.key_hash);

        if has_other_layout || self.positions.insert(position.partition, position.clone()).is_some() {
            let message = format!("line {line}: the stream position belongs to another export; import one at a time");
            return Err(CliError::new(Code::Usage, message));
        }

        Ok(())
    }
}

impl Target for StateTarget<'_> {
    type Record = StateRecord;

    async fn store(
        &mut self,
        batch: &[NumberedRecord<StateRecord>],
    ) -> Result<Vec<Result<Outcome, CallError>>, CliError> {
        for NumberedRecord { line, record, .. } in batch {
            if let StateRecord::Position(position) = record {
                self.add_position(*line, position)?;
            }
        }

        let now = wall_time();
        let items = batch.iter().filter_map(|numbered| numbered.record.to_item(now));
        let replies = self.state.import(items, self.overwrite).await.map_err(|error| call_failure(error.into()))?;

        let mut replies = replies.into_iter();
        let results = batch.iter().map(|numbered| {
            let reply = if matches!(numbered.record, StateRecord::Position(_)) { None } else { replies.next() };
            reply.unwrap_or(Ok(true)).map(|is_stored| if is_stored { Outcome::Stored } else { Outcome::Existing })
        });

        Ok(results.collect())
    }

    async fn finish(self) -> Result<u64, CliError> {
        let Some(first) = self.positions.values().next() else { return Ok(0) };

        if let Some(missing) = first.partitions.ids().find(|partition| !self.positions.contains_key(partition)) {
            let message =
                format!("the file lacks the stream position of partition {missing}; keep all of them or none");
            return Err(CliError::new(Code::Usage, message));
        }

        let positions = Vec::from_iter(self.positions.into_values());
        self.connection.query_all(|partition| self.state.import_positions(partition, &positions)).await?;

        Ok(0)
    }
}
