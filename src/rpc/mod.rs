//! Requests between clients and nodes, over core NATS.
//!
//! `bus` is what is needed of NATS (`nats` the real one, `mem` its twin); `subject` and `envelope` what goes over it;
//! `table` who owns what; `router` the caller's side, with `attempt` for what came of one try, `server` the owner's; `way_back` how answers reach clients that the owner cannot;
//! `heard` what plain clients send, whatever is in it; `together` and `frames` many calls in one message; `copies` reads that the owner does not answer.

mod attempt;
mod bus;
mod call;
mod caller;
mod copies;
pub mod drain;
pub mod envelope;
mod frames;
mod heard;
pub mod mem;
pub mod micro;
pub mod nats;
mod nearness;
mod resend;
mod routed;
mod router;
pub mod server;
pub mod status;
pub mod subject;
mod table;
mod together;
pub(crate) mod trace;
pub(crate) mod way_back;

pub use bus::{Bus, BusError, Headers, Message, RequestError, Source, Subscription, UNREADABLE_HEADER};
pub(crate) use call::REQUEST_ID_HEADER;
pub use call::{CallError, Caller, How, OneCall, READ_TIMEOUT, Reply, Resend, WRITE_TIMEOUT};
pub(crate) use copies::{CopyAnswer, Holders, OF_COPY, ReadCopies, stale_seconds, with_stale};
pub(crate) use frames::TOGETHER;
pub(crate) use resend::cause;
pub use routed::RoutedCall;
pub use router::{Router, RouterParts};
pub(crate) use table::Loss;
pub use table::{Route, RouteChanges, RouteTable};
#[cfg(feature = "opentelemetry")]
pub use trace::record_spans;
pub use trace::{TRACE_HEADER, current_trace, sound_trace, traced};
