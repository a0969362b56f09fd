//! The requests and replies that pass between nodes and clients.
//!
//! `operation` lists the ring's own requests. Operators send the messages in `inspection`, and get a key's `report`.
//! `full_reply` carries a call's headers and status.

pub(super) mod full_reply;
pub(super) mod inspection;
pub(super) mod operation;
pub(super) mod report;
