//! Freezes all partitions of a ring so that their copies have each send exactly once.
//!
//! That holds if no partition accepts a send from before the first is frozen until after the last. The export therefore
//! *holds* all of them. A hold ends by itself, and a new owner does not know of it, so the export confirms afterwards
//! that no mark has changed. Start at `RingCut::take`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};

use super::client::StateBackupClient;
use super::export::{ExportResponse, HoldRequest, StateCensus, StateCursor};
use crate::rpc::CallError;
use crate::state::data::frozen::KeyItem;
use crate::state::data::sends::SendMarks;
use crate::types::PartitionId;
use crate::types::guard::{self, Guard};

const CONCURRENT_PARTITIONS: usize = 64;
/// Well within the time for which an owner keeps a frozen copy that nobody reads.
const RETAIN_INTERVAL: Duration = Duration::from_secs(15);

pub(crate) struct RingCut<'a> {
    client: &'a StateBackupClient,
    export_id: u64,
    /// Of each partition.
    marks: Vec<SendMarks>,
    /// Of the partitions that the export has not begun to read.
    first_pages: RefCell<BTreeMap<PartitionId, ExportResponse>>,
}

impl<'a> RingCut<'a> {
    /// `None` if a hold was lost. `export_id` must differ from that of any other attempt.
    pub(crate) async fn take(
        client: &'a StateBackupClient,
        censuses: &[StateCensus],
        export_id: u64,
        hold: Duration,
    ) -> Result<Option<Self>, CallError> {
        let hold_all = |duration| {
            let request = move || HoldRequest { export_id, duration, retained: None };
            query_all(censuses, move |partition, _| client.hold(partition, request()))
        };

        let hold_and_freeze = async {
            let marks = hold_all(hold).await?;
            let frozen =
                query_all(censuses, |partition, census| client.export_page(partition, census, "", None, 0)).await?;

            Ok::<_, CallError>((marks, frozen))
        };

        // The holds end after a failure too.
        let result = hold_and_freeze.await;
        let marks_after = hold_all(Duration::ZERO).await;

        let (marks_before, frozen) = result?;
        let (pages, marks): (Vec<_>, Vec<_>) = frozen.into_iter().unzip();

        let is_confirmed = marks_before == marks && marks_after? == marks;
        if !is_confirmed && guard::holds(Guard::ExportConfirms) {
            return Ok(None);
        }

        let mut first_pages = BTreeMap::new();
        first_pages.extend((0..).map(PartitionId::new).zip(pages));

        Ok(Some(Self { client, export_id, marks, first_pages: first_pages.into() }))
    }

    /// Returns the partition's first page once, and then `Restart`.
    pub(crate) fn take_first_page(&self, partition: PartitionId) -> ExportResponse {
        self.first_pages.borrow_mut().remove(&partition).unwrap_or(ExportResponse::Restart)
    }

    /// Removes the outgoing sends of `source` that the copies of their targets include.
    pub(crate) fn remove_delivered(&self, source: PartitionId, items: &mut Vec<(Arc<str>, KeyItem)>) {
        let mark_at = |key: &str| self.marks.get(self.client.partition_of(key)?.index())?.get(&source);

        items.retain(|(_, item)| match item {
            KeyItem::Send(send) if send.is_outgoing => Some(&send.position) > mark_at(&send.peer),
            _ => true,
        });
    }

    /// Keeps the unread copies from expiring. If that fails, reading them does too.
    pub(crate) async fn retain_unread(&self) -> Infallible {
        let retain = async |(partition, retained)| {
            let request = HoldRequest { export_id: self.export_id, duration: Duration::ZERO, retained };
            let _ = self.client.hold(partition, request).await;
        };

        loop {
            tokio::time::sleep(RETAIN_INTERVAL).await;
            stream::iter(self.unread()).for_each_concurrent(CONCURRENT_PARTITIONS, retain).await;
        }
    }

    fn unread(&self) -> Vec<(PartitionId, Option<StateCursor>)> {
        let cursor_of = |page: &ExportResponse| if let ExportResponse::Page { next, .. } = page { *next } else { None };

        self.first_pages.borrow().iter().map(|(partition, page)| (*partition, cursor_of(page))).collect()
    }
}

async fn query_all<T, F>(
    censuses: &[StateCensus],
    request: impl Fn(PartitionId, StateCensus) -> F,
) -> Result<Vec<T>, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    let requests = (0..).zip(censuses).map(|(number, census)| request(PartitionId::new(number), *census));

    stream::iter(requests).buffered(CONCURRENT_PARTITIONS).try_collect().await
}
