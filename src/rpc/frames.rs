//! Several requests, or their answers, in the payload of one message: each as it would have been sent by itself, behind its length.
//!
//! Between nodes such a message is a request like any other, for an operation that no service has. Who is of a release before refuses it,
//! and nothing of it was executed.

use bytes::Bytes;

use super::envelope::EnvelopeError;

/// The operation that it names.
pub(crate) const TOGETHER: &str = "$together";
/// What the payload begins with: no service of ours takes it for a request.
const MARK: u8 = 0;
const LENGTH_BYTES: usize = 4;

/// One payload, as it grows.
pub(super) struct Frames(Vec<u8>);

impl Default for Frames {
    fn default() -> Self {
        Self(vec![MARK])
    }
}

impl Frames {
    pub(super) fn add(&mut self, frame: &[u8]) {
        // No message has 4 GiB.
        self.0.extend_from_slice(&(frame.len() as u32).to_le_bytes());
        self.0.extend_from_slice(frame);
    }

    /// How long it is once this much was added.
    pub(super) fn len_with(&self, frame_bytes: usize) -> usize {
        self.0.len() + LENGTH_BYTES + frame_bytes
    }

    pub(super) fn into_payload(self) -> Bytes {
        self.0.into()
    }
}

/// What a payload holds; nothing is copied.
pub(super) fn read(payload: &Bytes) -> Result<Vec<Bytes>, EnvelopeError> {
    let malformed = || EnvelopeError::Malformed("truncated batch of requests".to_owned());
    if payload.first() != Some(&MARK) {
        return Err(malformed());
    }
    let (mut frames, mut at) = (Vec::new(), 1);
    while at < payload.len() {
        let begin = at + LENGTH_BYTES;
        let length = payload.get(at..begin).and_then(|bytes| bytes.try_into().ok()).ok_or_else(malformed)?;
        at = begin + u32::from_le_bytes(length) as usize;
        if at > payload.len() {
            return Err(malformed());
        }
        frames.push(payload.slice(begin..at));
    }
    Ok(frames)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_read_as_they_were_added_and_a_cut_payload_is_refused() {
        let all = [&b"one"[..], b"", b"three"];
        let mut frames = Frames::default();
        for frame in all {
            let expected = frames.len_with(frame.len());
            frames.add(frame);
            assert_eq!(frames.0.len(), expected);
        }
        let payload = frames.into_payload();
        assert_eq!(read(&payload).unwrap(), all);
        for cut in [0, 2, 6, payload.len() - 1] {
            assert!(read(&payload.slice(..cut)).is_err(), "{cut}");
        }
        assert!(read(&Bytes::from_static(b"\x01\0\0\0\0")).is_err());
    }
}
