//! The stateful service on in-memory rings. `fixture` has a handler that does whatever its request says.

mod alerts;
mod fixture;
mod full_disk;
mod inspection;
mod isolation;
mod jobs;
mod limits;
mod messages;
mod moves;
mod named_timers;
mod request_ids;
mod sends;
mod timers;
mod turns;
mod watches;
