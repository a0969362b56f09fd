//! Length-prefixed framing for a batch of requests or responses. Each frame is encoded as if it were sent alone.
//!
//! A batch travels between nodes as an ordinary request for a reserved operation.

use bytes::Bytes;

use super::envelope::EnvelopeError;

/// The reserved operation name for a batch.
pub(crate) const BATCH_OPERATION: &str = "$together";
/// First byte of a batch payload. No service in this crate accepts a request that starts with it.
const BATCH_MARKER: u8 = 0;
const LENGTH_BYTES: usize = 4;

/// Builder for a batch payload.
pub(in crate::rpc) struct BatchFrames(Vec<u8>);

impl Default for BatchFrames {
    fn default() -> Self {
        Self(vec![BATCH_MARKER])
    }
}

impl BatchFrames {
    pub(in crate::rpc) fn add(&mut self, frame: &[u8]) {
        // The cast is safe: no message reaches 4 GiB.
        self.0.extend_from_slice(&(frame.len() as u32).to_le_bytes());
        self.0.extend_from_slice(frame);
    }

    /// The payload's length after adding a frame of `frame_bytes`.
    pub(in crate::rpc) fn len_with(&self, frame_bytes: usize) -> usize {
        self.0.len() + LENGTH_BYTES + frame_bytes
    }

    pub(in crate::rpc) fn into_payload(self) -> Bytes {
        self.0.into()
    }
}

/// Splits a batch payload into its frames, without copying.
pub(in crate::rpc) fn split_frames(payload: &Bytes) -> Result<Vec<Bytes>, EnvelopeError> {
    let malformed = || EnvelopeError::Malformed("truncated batch of requests".to_owned());

    if payload.first() != Some(&BATCH_MARKER) {
        return Err(malformed());
    }

    let mut frames = Vec::new();
    let mut offset = 1;
    while offset < payload.len() {
        let start = offset + LENGTH_BYTES;
        let length = payload.get(offset..start).and_then(|bytes| bytes.try_into().ok()).ok_or_else(malformed)?;
        offset = start + u32::from_le_bytes(length) as usize;

        if offset > payload.len() {
            return Err(malformed());
        }

        frames.push(payload.slice(start..offset));
    }

    Ok(frames)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_a_truncated_payload_is_rejected() {
        let originals = [&b"one"[..], b"", b"three"];
        let mut frames = BatchFrames::default();
        for frame in originals {
            let expected = frames.len_with(frame.len());
            frames.add(frame);
            assert_eq!(frames.0.len(), expected);
        }

        let payload = frames.into_payload();
        assert_eq!(split_frames(&payload).unwrap(), originals);

        for length in [0, 2, 6, payload.len() - 1] {
            assert!(split_frames(&payload.slice(..length)).is_err(), "{length}");
        }

        assert!(split_frames(&Bytes::from_static(b"\x01\0\0\0\0")).is_err());
    }
}
