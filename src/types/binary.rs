//! Helpers for postcard, the binary encoding of messages and files.

use std::convert::Infallible;

use postcard::ser_flavors::Flavor;
use postcard::{DecodeError, DeserializerError, SerializerError, UnexpectedEnd};
use serde::Serialize;

/// Why a value cannot be encoded or decoded. The errors of postcard only print the names of their variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BinaryError {
    #[error("the data ends too early")]
    Truncated,
    #[error("the data has an invalid or unknown value")]
    Invalid,
    #[error("the value cannot be encoded")]
    Unencodable,
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for BinaryError {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => Self::Truncated,
            _ => Self::Invalid,
        }
    }
}

impl<Push> From<SerializerError<Push, Infallible>> for BinaryError {
    fn from(_: SerializerError<Push, Infallible>) -> Self {
        Self::Unencodable
    }
}

/// Encodes `value` at the end of `out`. After an error, `out` may end in a part of the value.
#[inline]
pub(crate) fn append_binary<T: Serialize + ?Sized>(out: &mut Vec<u8>, value: &T) -> Result<(), BinaryError> {
    Ok(postcard::serialize_with_flavor(value, Appender(out))?)
}

/// Copies whole slices, where `postcard::to_extend` goes through an iterator.
struct Appender<'a>(&'a mut Vec<u8>);

impl Flavor for Appender<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_appended_after_the_existing_bytes() {
        let mut out = vec![9];

        append_binary(&mut out, &(1_u64, 300_u64, "ab")).unwrap();

        assert_eq!(out, [9, 1, 0xac, 2, 2, b'a', b'b']);
    }

    #[test]
    fn truncated_data_is_told_apart_from_invalid_data() {
        let decode = |bytes| postcard::from_bytes::<&str>(bytes).map_err(BinaryError::from);

        assert_eq!(decode(&[2, b'a']), Err(BinaryError::Truncated));
        assert_eq!(decode(&[1, 0xff]), Err(BinaryError::Invalid));
    }
}
