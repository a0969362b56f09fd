//! One link per peer, with group commit: a link sends when it is idle, and accumulates records while its message awaits
//! the reply.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use async_nats::Subject;
use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::connection::Connection;
use super::lock;
use super::wire::{self, Operation, RECORD_BYTES};
use crate::Done;

/// Keeps a message below the server's default `max_payload` of 1 MiB.
const MESSAGE_MAX_BYTES: usize = 4096 * RECORD_BYTES;
/// A longer backlog fails the run, because a rate that the links cannot sustain is no ceiling.
const BACKLOG_MAX_BYTES: usize = 8 * MESSAGE_MAX_BYTES;

pub(super) struct Replication {
    connection: Arc<Connection>,
    log: Mutex<Log>,
    /// Wakes the link with the same index.
    appended: Vec<Notify>,
}

struct Log {
    records: u64,
    links: Vec<Link>,
    /// Ordered by position.
    quorum_writes: VecDeque<QuorumWrite>,
}

#[derive(Clone, Default)]
struct Link {
    unsent: BytesMut,
    acknowledged_records: u64,
}

/// A write that is answered once every peer has acknowledged `position` records.
struct QuorumWrite {
    position: u64,
    inbox: Subject,
    token: u64,
}

impl Replication {
    /// Adds a link to every node but `me` to `tasks`.
    pub(super) fn start(connection: Arc<Connection>, me: usize, tasks: &mut JoinSet<Done>) -> Arc<Self> {
        let peers: Vec<usize> = (0..connection.nodes.len()).filter(|node| *node != me).collect();
        let log = Log { records: 0, links: vec![Link::default(); peers.len()], quorum_writes: VecDeque::new() };
        let appended = peers.iter().map(|_| Notify::new()).collect();
        let replication = Arc::new(Self { connection, log: Mutex::new(log), appended });

        for (index, peer) in peers.into_iter().enumerate() {
            tasks.spawn(Arc::clone(&replication).run_link(index, wire::subject(peer, "copy")));
        }

        replication
    }

    /// Queues a record for every peer. With the inbox and token of a `quorum` write, responds when all have replied.
    pub(super) fn append(&self, write: &[u8], quorum_caller: Option<(Subject, u64)>) -> Done {
        let log = &mut *lock(&self.log);
        for (Link { unsent, .. }, appended) in log.links.iter_mut().zip(&self.appended) {
            let end = unsent.len() + RECORD_BYTES;
            if end > BACKLOG_MAX_BYTES {
                return Err("replication has fallen behind".into());
            }

            if unsent.is_empty() {
                appended.notify_one();
            }

            unsent.extend_from_slice(write);
            unsent.resize(end, 0);
        }

        log.records += 1;

        if let Some((inbox, token)) = quorum_caller {
            log.quorum_writes.push_back(QuorumWrite { position: log.records, inbox, token });
        }

        Ok(())
    }

    async fn run_link(self: Arc<Self>, index: usize, peer: Subject) -> Done {
        loop {
            self.appended[index].notified().await;

            // Lets the other runnable tasks append first.
            tokio::task::yield_now().await;

            while let Some(message) = self.take_unsent(index) {
                let records = (message.len() / RECORD_BYTES) as u64;
                self.connection.client.request(peer.clone(), message).await?;
                self.acknowledge(index, records);
            }
        }
    }

    fn take_unsent(&self, index: usize) -> Option<Bytes> {
        let unsent = &mut lock(&self.log).links[index].unsent;
        (!unsent.is_empty()).then(|| unsent.split_to(unsent.len().min(MESSAGE_MAX_BYTES)).freeze())
    }

    fn acknowledge(&self, index: usize, records: u64) {
        let log = &mut *lock(&self.log);
        log.links[index].acknowledged_records += records;

        let replicated = log.links.iter().map(|link| link.acknowledged_records).min().unwrap_or(log.records);
        let completed = log.quorum_writes.partition_point(|write| write.position <= replicated);
        for QuorumWrite { inbox, token, .. } in log.quorum_writes.drain(..completed) {
            self.connection.respond(&inbox, token, Operation::QuorumSet);
        }
    }
}
