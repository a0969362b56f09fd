//! Request-reply on one connection.
//!
//! Nothing is sent while disconnected, a request that ends leaves no state behind, and an unbundled message never
//! overtakes one that was queued earlier. Start at `Inbox::request`.
//!
//! - `inbox`: sends requests and matches their replies.
//! - `pending`: the requests that await a response, and the sweep that finds the late ones.
//! - `bundle`: the send path, which batches small messages to one node.
//! - `parts`: splits and joins messages that exceed the payload limit.
//! - `response_marks`: the headers that keep a response from acting as a request.
//! - `stream_ack`: recognises the acknowledgement of a stream that captures a request's subject.

mod bundle;
mod inbox;
mod parts;
mod pending;
mod response_marks;
mod stream_ack;

pub(crate) use bundle::{
    BUNDLED_PAYLOAD_MAX_BYTES, BundledReply, BundledRequest, Bundler, Outbound, ReplyTo, RequestBundle, SEND_TIMEOUT,
    add_frame, is_reply_to_node_request, subject_of_response_parts,
};
pub(crate) use inbox::Inbox;
pub(crate) use parts::{Reassembly, split_into_parts};
pub(crate) use pending::{ExpectedResponder, InboxError};
pub(crate) use response_marks::{NOP_HEADER, RESPONSE_MARKS, add_response_marks, is_standard_inbox};
