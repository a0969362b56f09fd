//! Flow control: limits unacknowledged bytes to what a link has recently delivered, spaces out retries, and bounds
//! blocking work.
//!
//! NATS queues whatever a client sends, and everything on a connection waits behind that queue. A sender that keeps only
//! a fraction of a second's worth in flight uses the whole bandwidth, and keeps the queue short.

mod backoff;
mod chunk_window;
mod thread_limit;
mod window;
mod window_range;

pub(crate) use backoff::Backoff;
pub(crate) use chunk_window::ChunkWindow;
pub(crate) use thread_limit::ThreadLimit;
pub(crate) use window::{DeliveryRate, SendWindow};
pub(crate) use window_range::{ResponseTimes, WindowRange};
