//! The stateful service on in-memory rings. `fixture` has a handler that does whatever its request says.

mod alerts;
mod cursors;
mod fixture;
mod full_disk;
mod inspection;
mod isolation;
mod job_crashes;
mod job_grace;
mod jobs;
mod limits;
mod lost_metadata;
mod messages;
mod moves;
mod named_timers;
mod request_ids;
mod sends;
mod timers;
mod turn_crashes;
mod turns;
mod watches;
