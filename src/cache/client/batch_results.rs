//! Collects the results of a JSON batch, and builds its response within a size limit.
//!
//! Local commands write their results into one buffer, in the form of a response. If all commands are local, that
//! buffer is the response. Results take their space in request order, whether they are local or not, except that one
//! which arrives when the response is already full does not displace later ones.

use std::ops::Range;

use bytes::Bytes;

use super::batch_request::BatchItem;
use crate::cache::model::encoding::json_string;
use crate::cache::model::limits::too_large;
use crate::service::ServiceError;
use crate::types::ErrorCode;

/// Space that must remain in the response after each result, for an error that follows and the closing brackets.
const RESPONSE_RESERVE_BYTES: usize = 200;
/// The JSON around the results.
const RESPONSE_START: &[u8] = br#"{"answers":["#;
const RESPONSE_END: &[u8] = b"]}";
const TYPICAL_RESULT_BYTES: usize = 256;

/// The JSON result of one command.
enum ResultText {
    Missing,
    /// A part of the buffer of local results.
    Local(Range<usize>),
    Separate(Bytes),
}

impl ResultText {
    fn bytes<'a>(&'a self, local: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Missing => &[],
            Self::Local(range) => &local[range.clone()],
            Self::Separate(bytes) => bytes,
        }
    }

    /// Replaces a result that does not fit in the response, unless it is shorter than any replacement. A failure keeps
    /// its code. A write that succeeded must not get a code that means "not executed".
    fn shorten(&mut self, local: &[u8], is_write: bool) {
        #[derive(serde::Deserialize)]
        struct Failure {
            error: ServiceError,
        }

        let result = self.bytes(local);
        let failure = result.starts_with(br#"{"error""#).then(|| serde_json::from_slice::<Failure>(result).ok());
        let replacement = match failure.flatten() {
            Some(Failure { error }) if error.code != overflow().code => {
                render_error(&error.code, "no room for the message")
            }
            None if is_write => {
                render_error(ErrorCode::AnswerGone.as_str(), "executed, but there is no room for the result")
            }
            _ => render_error(&overflow().code, &overflow().message),
        };

        if replacement.len() < result.len() {
            *self = Self::Separate(replacement);
        }
    }
}

/// The results of a batch, by the index of their command.
pub(super) struct BatchResults<'a> {
    items: &'a [Result<BatchItem<'a>, ServiceError>],
    results: Vec<ResultText>,
    /// `RESPONSE_START`, then each local result and a comma.
    local: Vec<u8>,
    /// The size of the other results, with a comma each.
    separate_bytes: usize,
    /// The size of the other results before any was replaced.
    received_bytes: usize,
    response_max_bytes: usize,
}

impl<'a> BatchResults<'a> {
    pub(super) fn new(items: &'a [Result<BatchItem<'a>, ServiceError>], response_max_bytes: usize) -> Self {
        let results = std::iter::repeat_with(|| ResultText::Missing).take(items.len()).collect();
        Self {
            items,
            results,
            local: RESPONSE_START.to_vec(),
            separate_bytes: 0,
            received_bytes: 0,
            response_max_bytes,
        }
    }

    pub(super) fn is_missing(&self, index: usize) -> bool {
        matches!(self.results[index], ResultText::Missing)
    }

    /// The size of the buffer of local results.
    pub(super) fn local_bytes(&self) -> usize {
        self.local.len()
    }

    /// The memory of all results.
    pub(super) fn held_bytes(&self) -> usize {
        self.local.capacity() + self.separate_bytes
    }

    /// The size of all results, including those that did not fit.
    pub(super) fn fetched_bytes(&self) -> usize {
        self.local.len() - RESPONSE_START.len() + self.received_bytes
    }

    /// Stores the result that `write` appends to the buffer, unless it fails. Call it in request order.
    #[inline]
    pub(super) fn write_local<E>(
        &mut self,
        index: usize,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.local.len();
        if start == RESPONSE_START.len() {
            self.local.reserve((self.results.len() - index) * TYPICAL_RESULT_BYTES);
        }

        write(&mut self.local).inspect_err(|_| self.local.truncate(start))?;
        self.results[index] = ResultText::Local(start..self.local.len());
        self.local.push(b',');

        Ok(())
    }

    /// Frees the buffer's spare memory. Call it after the last local result.
    pub(super) fn end_local(&mut self) {
        self.local.shrink_to(self.local.len() + RESPONSE_END.len());
    }

    pub(super) fn discard_local(&mut self, index: usize) {
        self.results[index] = ResultText::Missing;
    }

    /// Stores a result that is not local. One that cannot fit is replaced at once, which bounds the memory.
    pub(super) fn set(&mut self, index: usize, result: Bytes) {
        self.received_bytes += result.len();
        let fits = self.kept_local_bytes_before(index) + self.separate_bytes + result.len() + RESPONSE_RESERVE_BYTES
            <= self.response_max_bytes;
        let mut result = ResultText::Separate(result);

        if !fits {
            result.shorten(&[], is_write(&self.items[index]));
        }

        self.separate_bytes += result.bytes(&[]).len() + ",".len();
        self.results[index] = result;
    }

    /// The size of the local results that precede `index`, if they will all be in the response. Otherwise zero.
    fn kept_local_bytes_before(&self, index: usize) -> usize {
        // The scan matters only once the response is about to overflow.
        if self.fetched_bytes() + RESPONSE_RESERVE_BYTES <= self.response_max_bytes
            || self.local.len() == RESPONSE_START.len()
        {
            return 0;
        }

        let local_end =
            |result: &ResultText| if let ResultText::Local(range) = result { Some(range.end) } else { None };
        let end = self.results[..index].iter().rev().find_map(local_end);
        end.filter(|end| end + self.separate_bytes + RESPONSE_RESERVE_BYTES <= self.response_max_bytes).unwrap_or(0)
    }

    pub(super) fn copy(&self, index: usize) -> Bytes {
        match &self.results[index] {
            ResultText::Separate(result) => result.clone(),
            result => Bytes::copy_from_slice(result.bytes(&self.local)),
        }
    }

    /// Frees each separate result as it is copied, so that a large response is never held twice.
    pub(super) fn into_response(mut self) -> Bytes {
        let all_bytes = self.local.len() + self.separate_bytes + RESPONSE_END.len();
        let fits = all_bytes <= self.response_max_bytes;
        let mut response = if fits && self.separate_bytes == 0 {
            self.local
        } else {
            let mut response = Vec::with_capacity(if fits { all_bytes } else { self.make_room() });
            response.extend_from_slice(RESPONSE_START);

            for result in self.results {
                response.extend_from_slice(result.bytes(&self.local));
                response.push(b',');
            }

            response
        };

        response.pop_if(|byte| *byte == b',');
        response.extend_from_slice(RESPONSE_END);
        response.into()
    }

    /// Replaces the results that do not fit, and returns the size of the response.
    fn make_room(&mut self) -> usize {
        let local = &self.local[..];
        let max_bytes = self.response_max_bytes;
        let mut results_bytes = 0;

        for (result, item) in self.results.iter_mut().zip(self.items) {
            if results_bytes + result.bytes(local).len() + RESPONSE_RESERVE_BYTES > max_bytes {
                result.shorten(local, is_write(item));
            }

            results_bytes += result.bytes(local).len() + ",".len();
        }

        // The replacements need room too. Results at the end give way to them.
        let mut response_bytes = RESPONSE_START.len() + results_bytes + RESPONSE_END.len();
        for (result, item) in self.results.iter_mut().zip(self.items).rev() {
            if response_bytes <= max_bytes {
                break;
            }

            response_bytes -= result.bytes(local).len();
            result.shorten(local, is_write(item));
            response_bytes += result.bytes(local).len();
        }

        response_bytes
    }
}

fn is_write(item: &Result<BatchItem<'_>, ServiceError>) -> bool {
    item.as_ref().is_ok_and(|item| !item.command.is_read_only())
}

pub(super) fn overflow() -> ServiceError {
    // Short enough that one for each command of the largest batch fits in a NATS message.
    too_large("no room for the result; send this command separately")
}

pub(super) fn render_error(code: &str, message: &str) -> Bytes {
    format!(r#"{{"error":{{"code":{},"message":{}}}}}"#, json_string(code), json_string(message)).into()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Collects results that are strings of these lengths, and local if so marked.
    fn collect(lengths: &[(usize, bool)], max_bytes: usize) -> BatchResults<'static> {
        let items = Vec::from_iter(lengths.iter().map(|_| Err(overflow())));
        let mut results = BatchResults::new(items.leak(), max_bytes);
        let text = |length: usize| json_string(&"x".repeat(length)).into_bytes();

        for (index, (length, _)) in lengths.iter().enumerate().filter(|(_, (_, is_local))| *is_local) {
            results.write_local(index, |buffer| std::io::Write::write_all(buffer, &text(*length))).unwrap();
        }

        results.end_local();

        for (index, (length, _)) in lengths.iter().enumerate().filter(|(_, (_, is_local))| !is_local) {
            results.set(index, text(*length).into());
        }

        results
    }

    #[test]
    fn results_take_their_space_in_request_order_wherever_they_were_executed() {
        for local_mask in 0..16 {
            let lengths: Vec<_> =
                (0..4).map(|index| ([2000, 500, 500, 5][index], local_mask >> index & 1 == 1)).collect();
            for (max_bytes, expected) in
                [(1000, [None, Some(500), None, Some(5)]), (4000, [Some(2000), Some(500), Some(500), Some(5)])]
            {
                let response = collect(&lengths, max_bytes).into_response();
                let answers = serde_json::from_slice::<Value>(&response).unwrap()["answers"].take();
                let kept: Vec<_> = answers.as_array().unwrap().iter().map(|text| text.as_str().map(str::len)).collect();
                assert!(kept == expected && response.len() <= max_bytes, "{lengths:?}: {kept:?}");
            }
        }

        assert_eq!(collect(&[], 1000).into_response(), r#"{"answers":[]}"#);
    }

    #[test]
    fn a_result_that_does_not_fit_leaves_its_space_to_the_next_wherever_each_was_executed() {
        for (lengths, expected) in [
            ([300, 780, 300], [true, false, true]),
            ([500, 600, 1], [true, false, true]),
            ([500, 600, 200], [true, false, true]),
        ] {
            for local_mask in 0..8 {
                let results: Vec<_> = (0..3).map(|index| (lengths[index], local_mask >> index & 1 == 1)).collect();
                let response = collect(&results, 1050).into_response();
                let answers = serde_json::from_slice::<Value>(&response).unwrap()["answers"].take();
                assert_eq!([0, 1, 2].map(|index| answers[index].is_string()), expected, "{results:?}");
            }
        }
    }

    #[test]
    fn the_memory_of_local_results_is_counted_even_if_they_do_not_fit_and_has_no_slack() {
        assert!(collect(&[(5000, true)], 1000).held_bytes() > 5000);
        assert!(collect(&[(1, true); 100], 1000).held_bytes() < 500);
    }
}
