//! The first and the last line of an export, by which an import detects that records are missing.
//!
//! A file that a person has written or filtered has neither.

use std::time::SystemTime;

use serde::Deserialize;

use super::fields::{write_json, write_time};
use crate::types::RingName;

const FORMAT: u64 = 1;
const EDITING_HINT: &str = "if you have edited it on purpose, remove its first and last lines";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cli::backup) enum RingKind {
    Cache,
    State,
}

impl RingKind {
    fn name(self) -> &'static str {
        match self {
            Self::Cache => "cache",
            Self::State => "state",
        }
    }
}

pub(in crate::cli::backup) fn header_line(kind: RingKind, ring: &RingName, time: SystemTime) -> Vec<u8> {
    let mut line = format!(r#"{{"nats_ring_export":{FORMAT},"kind":"{}","ring":"#, kind.name()).into_bytes();
    write_json(&mut line, ring.as_str());

    line.extend_from_slice(br#","time":"#);
    write_time(&mut line, time);
    line.extend_from_slice(b"}\n");

    line
}

pub(in crate::cli::backup) fn trailer_line(records: u64) -> Vec<u8> {
    format!("{{\"exported_records\":{records}}}\n").into_bytes()
}

/// The fields that make a line a header or a trailer.
#[derive(Deserialize)]
struct FrameFields {
    nats_ring_export: Option<u64>,
    kind: Option<String>,
    exported_records: Option<u64>,
}

/// Checks that every export in a file is complete. Several may follow each other.
#[derive(Default)]
pub(super) struct Framing {
    is_within_export: bool,
    /// Since the last header or trailer.
    records: u64,
}

impl Framing {
    pub(super) fn count_record(&mut self) {
        self.records += 1;
    }

    /// Returns false if the line is neither a header nor a trailer. `kind` is that of the ring that imports it.
    pub(super) fn accept(&mut self, line: &str, kind: RingKind) -> Result<bool, String> {
        if !line.starts_with('{') {
            return Ok(false);
        }

        match serde_json::from_str(line).ok() {
            Some(FrameFields { nats_ring_export: Some(format), kind: exported, .. }) => {
                self.check_complete()?;
                check_header(format, exported.as_deref().unwrap_or_default(), kind)?;
                *self = Self { is_within_export: true, records: 0 };
            }
            Some(FrameFields { exported_records: Some(expected), .. }) => {
                let found = std::mem::take(self).records;

                if found != expected {
                    return Err(format!("the export had {expected} records, but the file has {found}; {EDITING_HINT}"));
                }
            }
            _ => return Ok(false),
        }

        Ok(true)
    }

    pub(super) fn check_complete(&self) -> Result<(), String> {
        if !self.is_within_export {
            return Ok(());
        }

        Err(format!(
            "the export is truncated: it ends after {} records, without its last line; if you have edited it on \
             purpose, remove its first line",
            self.records
        ))
    }
}

fn check_header(format: u64, exported: &str, importing: RingKind) -> Result<(), String> {
    if format != FORMAT {
        return Err(format!(
            "the export has format {format}, and this release reads format {FORMAT}; upgrade nats-ring"
        ));
    }

    if exported != importing.name() {
        let exported = exported.escape_debug();
        let importing = importing.name();
        return Err(format!(
            "the export is of the kind '{exported}', and the ring of the kind '{importing}'; check --platform"
        ));
    }

    Ok(())
}
