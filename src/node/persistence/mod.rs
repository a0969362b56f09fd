//! Preserves replicas between incarnations in memory, and between processes in the data directory.
//!
//! A drain saves snapshots. With the write-ahead log enabled, every change is logged before it is acknowledged, and
//! checkpoints let old logs be removed. Outdated files are rejected, because they could resurrect deleted entries.
//! Start at `data_dir::load`.

mod alert;
mod checkpoint;
pub(super) mod data_dir;
mod files;
mod freshness;
mod replay;
mod retained;
mod ring_file;
mod snapshot;
mod stamp;
mod wal;

pub(super) use alert::PersistenceAlert;
pub(super) use checkpoint::{sync_periodically, write_checkpoints};
pub(super) use data_dir::DataDirOptions;
pub(super) use freshness::PreviousIncarnation;
pub(super) use replay::last_ring;
pub(super) use retained::{RetainedCell, RetainedReplicas, discard};
pub(super) use ring_file::RingFile;
pub(super) use wal::Wal;
