//! The stateful service on in-memory rings. `fixture` has a handler that does whatever its request says.

mod fixture;
mod inspection;
mod limits;
mod messages;
mod moves;
mod request_ids;
mod timers;
mod turns;
