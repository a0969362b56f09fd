//! Reads the journal page by page.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use tokio::sync::Semaphore;

use super::entry::{JournalEntry, timestamp};
use super::query::JournalQuery;
use crate::connect::Connection;
use crate::coord::StoreError;
use crate::coord::nats::journal::{JournalStart, JournalStream, StoredJournalEntry, StreamReader};
use crate::service::ServiceError;
use crate::types::{ErrorCode, RingName};

/// Maximum number of entries scanned per page. If few match, the page is short and has a cursor.
const SCANNED_MAX: usize = 50_000;
/// Bytes that an entry adds to a page beyond its stored size.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Maximum number of concurrent reads. Each takes a consumer on the server, and the ring needs consumers too.
const READERS_MAX: usize = 4;
/// Timeout for one page, including the wait for a permit.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A page of entries, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct JournalPage {
    /// The matching entries. Even a page that is not the last may be short or empty.
    pub entries: Vec<JournalEntry>,
    /// For [`JournalQuery::after`]; `None` on the last page.
    pub cursor: Option<u64>,
    /// Timestamp of the last entry scanned, for callers that follow the journal.
    #[serde(skip)]
    pub(crate) scanned_until: Option<SystemTime>,
}

/// Reads a ring's journal, even while no node is running. Cheap to clone.
#[derive(Clone)]
pub struct Journal {
    stream: JournalStream,
    read_permits: Arc<Semaphore>,
    /// Keeps a page small enough for one NATS message.
    page_max_bytes: usize,
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Journal").field(self.stream.ring()).finish()
    }
}

impl Journal {
    /// Creates a reader for this ring's journal, which need not exist.
    pub fn of(connection: &Connection, ring: &RingName) -> Self {
        let stream = JournalStream::new(connection, ring);
        let read_permits = Arc::new(Semaphore::new(READERS_MAX));
        Self { stream, read_permits, page_max_bytes: connection.max_payload() / 2 }
    }

    /// Reads one page, with a timeout of ten seconds.
    ///
    /// # Errors
    /// `not_found` if the ring has no journal, `bad_request` for an invalid type, and `unavailable` if JetStream does
    /// not respond.
    pub async fn read(&self, query: &JournalQuery) -> Result<JournalPage, ServiceError> {
        let page = tokio::time::timeout(READ_TIMEOUT, self.read_page(query)).await;
        page.unwrap_or_else(|_| Err(read_error(StoreError(format!("no response within {READ_TIMEOUT:?}")))))
    }

    async fn read_page(&self, query: &JournalQuery) -> Result<JournalPage, ServiceError> {
        let subject_filter = query.subject_filter()?;
        let _permit = self.read_permits.acquire().await;
        let start = query.cursor.map_or(JournalStart::At(query.since), JournalStart::After);

        let Some(mut reader) = self.stream.read(start, &subject_filter).await.map_err(read_error)? else {
            let message = format!(
                "ring '{}' has no journal: start its nodes with --journal 7d (if they already have that flag, \
                 'nats-ring alerts' says why the stream cannot be created)",
                self.stream.ring()
            );

            return Err(ServiceError::new(ErrorCode::NotFound, message));
        };

        let page = self.scan_page(&mut reader, query).await;
        reader.close().await;
        page.map_err(read_error)
    }

    async fn scan_page(&self, reader: &mut StreamReader, query: &JournalQuery) -> Result<JournalPage, StoreError> {
        let mut page = JournalPage::default();
        let mut page_bytes = 0;
        let mut scanned = 0;

        while let Some(StoredJournalEntry { published_at: at, sequence, entry }) = reader.next().await? {
            if query.until.is_some_and(|until| at > until) {
                break;
            }

            page.scanned_until = Some(at);
            scanned += 1;

            // Skip invalid entries, since any client that may publish to the ring's subjects can write them.
            if let Some(parsed) = serde_json::from_slice(&entry).ok().filter(|parsed| query.matches(parsed)) {
                page.entries.push(JournalEntry { at: timestamp(at), ..parsed });
                page_bytes += entry.len() + ENTRY_OVERHEAD_BYTES;
            }

            if page.entries.len() >= query.limit || page_bytes >= self.page_max_bytes || scanned >= SCANNED_MAX {
                page.cursor = reader.has_more().then_some(sequence);
                break;
            }
        }

        Ok(page)
    }
}

fn read_error(error: StoreError) -> ServiceError {
    let message = format!(
        "cannot read the journal: {}; check that JetStream is available and that this NATS user may read the journal \
         stream",
        error.0
    );

    ServiceError::new(ErrorCode::Unavailable, message)
}
