//! The send queue in which bundles are filled, and the record of which subjects accept bundles. Does no I/O.
//!
//! A *bundle* is one NATS message that holds several requests or responses, each in a *frame*. A frame's *token* is the
//! number that matches a response to its request.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::RandomState;

use super::wire::{FRAME_HEAD_BYTES, add_frame};
use crate::connect::request::pending::BLOCK_TOKENS;
use crate::types::{AdmissionBudget, BudgetShare};

/// Maximum frames per bundle. A request bundle reserves this many tokens.
pub(in crate::connect::request) const FRAMES_MAX: u64 = BLOCK_TOKENS;
/// Largest payload that is bundled. For larger ones, the copy costs more than bundling saves.
pub(crate) const BUNDLED_PAYLOAD_MAX_BYTES: usize = 4 * 1024;
const BUNDLE_MAX_BYTES: usize = 32 * 1024;
const BUNDLE_INITIAL_CAPACITY: usize = 1024;
/// Queue length beyond which no bundle is added. Further messages are sent singly, behind the queued ones.
const BUNDLES_MAX: usize = 64;
/// Maximum number of subjects remembered. Each incarnation of a node has one that takes bundles.
const SUBJECTS_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Bundle {
    /// The request subject, or the inbox for a bundle of responses.
    destination: String,
    /// `None` for a bundle of responses.
    first_token: Option<u64>,
    frames: u64,
    bytes: Vec<u8>,
}

impl Bundle {
    /// Tokens of the bundled requests; `None` for responses.
    pub(super) fn tokens(&self) -> Option<Range<u64>> {
        self.first_token.map(|first| first..first + self.frames)
    }

    /// Token for the next request, reserving a range on first use. Only for request bundles.
    pub(super) fn next_token(&mut self, reserve: impl FnOnce() -> u64) -> u64 {
        *self.first_token.get_or_insert_with(reserve) + self.frames
    }

    /// Returns the destination and the payload. Responses count against `budget` until the payload is dropped, unless
    /// they are so short that the length of the NATS client's queue bounds them.
    pub(super) fn into_message(self, budget: &Arc<AdmissionBudget>) -> (String, Bytes) {
        let Self { destination, first_token, mut bytes, .. } = self;

        // The message may wait in the NATS client's queue, and the budget counts at most its length.
        if bytes.capacity() > BUNDLE_INITIAL_CAPACITY.max(2 * bytes.len()) {
            bytes.shrink_to_fit();
        }

        if first_token.is_some() || bytes.len() <= BUNDLE_INITIAL_CAPACITY {
            return (destination, bytes.into());
        }

        (destination, budget.charge(BudgetShare::Outgoing, bytes.len()).attach(bytes.into()))
    }

    pub(super) fn add(&mut self, token: u64, payload: &[u8]) {
        let frame_bytes = FRAME_HEAD_BYTES + payload.len();
        if self.bytes.capacity() - self.bytes.len() < frame_bytes {
            // A bundle that outgrows its first buffer usually fills up, so it grows in one step.
            let expected_bytes = (FRAMES_MAX - self.frames) as usize * (frame_bytes + frame_bytes / 16);
            self.bytes.reserve_exact(expected_bytes.min(BUNDLE_MAX_BYTES - self.bytes.len()));
        }

        add_frame(&mut self.bytes, token, payload);
        self.frames += 1;
    }
}

#[derive(Debug)]
pub(super) enum Queued<S> {
    Bundle(Bundle),
    /// An unbundled message. Its sender waits until it is sent, which bounds the number queued.
    Single(S),
}

/// Outgoing messages, in send order.
#[derive(Debug)]
pub(super) struct SendQueue<S>(pub(super) Vec<Queued<S>>);

impl<S> SendQueue<S> {
    /// Returns a bundle for `destination` that has room for the payload within `max_bytes` (the server's `max_payload`)
    /// and is behind all single messages. Returns `None` if the payload is too large, or if it needs a new bundle and
    /// the queue is full or `may_start` returns false.
    pub(super) fn bundle_for(
        &mut self,
        destination: &str,
        payload_bytes: usize,
        max_bytes: usize,
        may_start: impl FnOnce() -> bool,
    ) -> Option<&mut Bundle> {
        let max_used_bytes = max_bytes.min(BUNDLE_MAX_BYTES).checked_sub(FRAME_HEAD_BYTES + payload_bytes)?;

        if payload_bytes > BUNDLED_PAYLOAD_MAX_BYTES {
            return None;
        }

        // The last item that is a single message or a bundle for this destination.
        let last = self
            .0
            .iter()
            .enumerate()
            .rfind(|(_, queued)| !matches!(queued, Queued::Bundle(other) if other.destination != destination));

        let index = match last {
            Some((index, Queued::Bundle(last))) if last.frames < FRAMES_MAX && last.bytes.len() <= max_used_bytes => {
                index
            }
            _ if self.0.len() >= BUNDLES_MAX || !may_start() => return None,
            _ => {
                let bytes = Vec::with_capacity(BUNDLE_INITIAL_CAPACITY);
                self.0.push(Queued::Bundle(Bundle {
                    destination: destination.to_owned(),
                    first_token: None,
                    frames: 0,
                    bytes,
                }));

                self.0.len() - 1
            }
        };

        if let Queued::Bundle(bundle) = &mut self.0[index] { Some(bundle) } else { None }
    }
}

/// Whether a subject accepts bundles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BundleSupport {
    Accepted,
    /// The subscriber has not accepted an offer to bundle yet, after this many requests.
    Unknown(u64),
}

/// Which subjects accept bundles.
#[derive(Debug, Default)]
pub(super) struct PeerSupport {
    subjects: HashMap<String, BundleSupport, RandomState>,
    /// How many times the client has connected. A reconnect clears `subjects`, because the reply path may differ on
    /// another server.
    connects: u64,
}

impl PeerSupport {
    /// Counts a request to `subject` and returns its support.
    pub(super) fn support(&mut self, subject: &str, connects: u64) -> BundleSupport {
        if std::mem::replace(&mut self.connects, connects) != connects || self.subjects.len() > SUBJECTS_MAX {
            self.subjects.clear();
        }

        let Some(support) = self.subjects.get_mut(subject) else {
            return *self.subjects.entry(subject.to_owned()).or_insert(BundleSupport::Unknown(1));
        };

        if let BundleSupport::Unknown(requests) = support {
            *requests += 1;
        }

        *support
    }

    pub(super) fn is_accepted(&self, subject: &str, connects: u64) -> bool {
        self.connects == connects && self.subjects.get(subject) == Some(&BundleSupport::Accepted)
    }

    pub(super) fn forget(&mut self, subject: &str) {
        self.subjects.remove(subject);
    }

    pub(super) fn accepted(&mut self, subject: &str) {
        if let Some(support) = self.subjects.get_mut(subject) {
            *support = BundleSupport::Accepted;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundles_fit_max_payload_and_the_queue_is_bounded() {
        let mut queue = SendQueue::<()>(Vec::new());
        assert!(queue.bundle_for("a", 989, 1000, || true).is_none());

        while let Some(bundle) = queue.bundle_for("a", 488, 1000, || true) {
            bundle.add(0, &[0; 488]);
        }

        assert_eq!(queue.0.len(), BUNDLES_MAX);
        assert!(queue.0.iter().all(|queued| matches!(queued, Queued::Bundle(bundle) if bundle.bytes.len() == 1000)));
    }

    #[test]
    fn acceptance_requires_a_prior_request_and_lasts_until_reconnect() {
        let mut peers = PeerSupport::default();
        peers.accepted("a");
        assert_eq!(peers.support("a", 0), BundleSupport::Unknown(1));
        assert!(!peers.is_accepted("a", 0));

        peers.accepted("a");
        assert!(peers.is_accepted("a", 0) && !peers.is_accepted("a", 1));
        assert_eq!(
            (peers.support("a", 0), peers.support("a", 1)),
            (BundleSupport::Accepted, BundleSupport::Unknown(1))
        );
    }

    #[test]
    fn bundled_responses_count_against_the_budget_until_they_are_sent() {
        let budget = AdmissionBudget::new(1 << 20);
        let mut bundle = Bundle { destination: String::new(), first_token: None, frames: 0, bytes: Vec::new() };
        bundle.add(0, &[0; 4000]);

        let message = bundle.into_message(&budget);
        assert_eq!(budget.used_bytes(BudgetShare::Outgoing), FRAME_HEAD_BYTES + 4000);

        drop(message);
        assert_eq!(budget.used_bytes(BudgetShare::Outgoing), 0);
    }
}
