//! Fills bundles, and knows which subjects take them. No I/O.

use std::collections::HashMap;
use std::ops::Range;

use foldhash::fast::RandomState;

use super::wire::{FRAME_HEAD_BYTES, add_frame};

/// Frames of one bundle. One of requests has so many tokens to itself.
pub(in crate::connect) const FRAMES_MAX: u64 = 64;
/// Larger payloads gain less than copying them costs.
const PAYLOAD_MAX_BYTES: usize = 4 * 1024;
const BUNDLE_MAX_BYTES: usize = 32 * 1024;
const BUNDLE_USUAL_BYTES: usize = 1024;
/// Beyond, messages wait for these to be sent, and go by themselves.
const BUNDLES_MAX: usize = 64;
/// Subjects that are remembered; each life of a node has two.
const SUBJECTS_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Bundle {
    /// The subject of requests, or the inbox of answers.
    pub(super) to: String,
    /// `None` of answers.
    first_token: Option<u64>,
    frames: u64,
    pub(super) bytes: Vec<u8>,
}

impl Bundle {
    /// Of the requests in it.
    pub(super) fn tokens(&self) -> Option<Range<u64>> {
        self.first_token.map(|first| first..first + self.frames)
    }

    /// Only requests have a next token.
    pub(super) fn next_token(&mut self, reserve: impl FnOnce() -> u64) -> u64 {
        *self.first_token.get_or_insert_with(reserve) + self.frames
    }

    pub(super) fn add(&mut self, token: u64, payload: &[u8]) {
        add_frame(&mut self.bytes, token, payload);
        self.frames += 1;
    }
}

#[derive(Debug)]
pub(super) enum Queued<S> {
    Bundle(Bundle),
    /// Goes by itself. Its sender waits meanwhile, which bounds their number.
    Single(S),
}

/// What is to be sent, in order.
#[derive(Debug)]
pub(super) struct SendQueue<S>(pub(super) Vec<Queued<S>>);

impl<S> SendQueue<S> {
    /// One with room for that payload, within the server's `max_payload`, and behind all single messages.
    pub(super) fn bundle_for(&mut self, to: &str, payload_bytes: usize, max_bytes: usize) -> Option<&mut Bundle> {
        let room = max_bytes.min(BUNDLE_MAX_BYTES).checked_sub(FRAME_HEAD_BYTES + payload_bytes)?;
        if payload_bytes > PAYLOAD_MAX_BYTES {
            return None;
        }
        let last =
            self.0.iter().enumerate().rfind(|(_, queued)| !matches!(queued, Queued::Bundle(other) if other.to != to));
        let at = match last {
            Some((at, Queued::Bundle(last))) if last.frames < FRAMES_MAX && last.bytes.len() <= room => at,
            _ if self.0.len() >= BUNDLES_MAX => return None,
            _ => {
                let bytes = Vec::with_capacity(BUNDLE_USUAL_BYTES);
                self.0.push(Queued::Bundle(Bundle { to: to.to_owned(), first_token: None, frames: 0, bytes }));
                self.0.len() - 1
            }
        };
        if let Queued::Bundle(bundle) = &mut self.0[at] { Some(bundle) } else { None }
    }
}

/// Whether a subject takes bundles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Support {
    Accepted,
    /// Not known, after so many requests.
    Unknown(u64),
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    subjects: HashMap<String, Support, RandomState>,
    /// How often the connection had been made: from another server the way back may be another.
    connects: u64,
}

impl Peers {
    /// Counts a request.
    pub(super) fn support(&mut self, subject: &str, connects: u64) -> Support {
        if std::mem::replace(&mut self.connects, connects) != connects || self.subjects.len() > SUBJECTS_MAX {
            self.subjects.clear();
        }
        let Some(support) = self.subjects.get_mut(subject) else {
            return *self.subjects.entry(subject.to_owned()).or_insert(Support::Unknown(1));
        };
        if let Support::Unknown(requests) = support {
            *requests += 1;
        }
        *support
    }

    pub(super) fn forget(&mut self, subject: &str) {
        self.subjects.remove(subject);
    }

    pub(super) fn accepted(&mut self, subject: &str) {
        if let Some(support) = self.subjects.get_mut(subject) {
            *support = Support::Accepted;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundles_stay_within_what_the_server_takes_and_the_queue_within_its_bound() {
        let mut queue = SendQueue::<()>(Vec::new());
        assert!(queue.bundle_for("a", 989, 1000).is_none());
        while let Some(bundle) = queue.bundle_for("a", 488, 1000) {
            bundle.add(0, &[0; 488]);
        }
        assert_eq!(queue.0.len(), BUNDLES_MAX);
        assert!(queue.0.iter().all(|queued| matches!(queued, Queued::Bundle(bundle) if bundle.bytes.len() == 1000)));
    }

    #[test]
    fn an_acceptance_counts_for_a_subject_that_was_asked_until_the_connection_is_made_anew() {
        let mut peers = Peers::default();
        peers.accepted("a");
        assert_eq!(peers.support("a", 0), Support::Unknown(1));
        peers.accepted("a");
        assert_eq!((peers.support("a", 0), peers.support("a", 1)), (Support::Accepted, Support::Unknown(1)));
    }
}
