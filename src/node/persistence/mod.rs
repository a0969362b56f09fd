//! Preserves replicas between incarnations in memory, and between processes in the data directory.
//!
//! A drain saves snapshots. With the write-ahead log enabled, every change is logged before it is acknowledged, and
//! checkpoints let old logs be removed. Outdated files are rejected, because they could resurrect deleted entries. No
//! file is removed until something newer has taken its place: `archive`, `loaded` and `reclaim` move the others
//! aside, and `salvage` reads them for an operator. `orphans` finds the files that were left under another node name.
//! `log_health`, `disk_budget` and `round_schedule` hold the log's rules, without I/O. Start at `data_dir::load`.

mod alert;
mod archive;
mod boot_clocks;
mod checkpoint;
mod continuity;
pub(super) mod data_dir;
mod disk_budget;
mod durability;
mod fallback;
mod fallback_files;
mod files;
mod freshness;
mod inspection;
mod inventory;
pub(super) mod last_write;
mod loaded;
mod log_file;
mod log_health;
mod log_reader;
mod log_sizes;
mod orphans;
mod pauses;
mod rebooted;
mod reclaim;
mod replay;
mod retained;
mod ring_at_start;
mod ring_file;
mod round;
mod round_schedule;
#[cfg(feature = "cli")]
mod salvage;
mod snapshot;
mod stamp;
mod tickets;
mod usage_file;
mod wal;
mod wal_writer;

pub(super) use alert::PersistenceAlert;
pub(super) use archive::report_unused;
pub(super) use boot_clocks::{BootClocks, ClockReading, WallClocks};
pub(super) use checkpoint::{write_checkpoints, write_log};
pub(super) use data_dir::DataDirOptions;
pub(super) use fallback::FallbackStore;
pub(super) use files::{DataDir, check_writable};
pub(super) use freshness::PreviousIncarnation;
pub(super) use loaded::LoadedFiles;
pub(super) use orphans::{find_orphans, other_node_with_files};
pub(super) use rebooted::RebootedReplicas;
pub(super) use replay::last_ring;
pub(super) use retained::{RetainedCell, RetainedReplicas, discard};
pub(super) use ring_at_start::RingAtStart;
pub(super) use ring_file::RingFile;
#[cfg(feature = "cli")]
pub(crate) use salvage::UnusedFiles;
pub(super) use wal::Wal;
