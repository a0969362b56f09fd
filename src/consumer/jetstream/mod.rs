//! Requests to JetStream. `stream` reads a stream's settings, `fitness` classifies them, `lookup` finds single
//! messages, and `mirror` checks that a stream follows its origins. `consumers` manages the ring's consumers, whose
//! `names` identify their owners. `transform` maps between published and stored subjects. `responses` has the
//! types into which the server's JSON is decoded. `weakness` checks how safely a stream keeps what the ring writes.

pub(super) mod consumers;
pub(super) mod fitness;
pub(super) mod lookup;
pub(super) mod mirror;
pub(super) mod names;
pub(super) mod responses;
pub(super) mod stream;
pub(super) mod transform;
pub(super) mod weakness;
