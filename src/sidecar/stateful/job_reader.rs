//! Reads the response to a job as it arrives, within the memory for results. Start at `ResponseReader::read`.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use hyper::{Response, StatusCode};
use tokio::sync::SemaphorePermit;

use super::job_response::{JobDecoder, MissingResult, PROGRESS_OBJECT_MAX_BYTES, ProgressReport};
use super::result_memory::{ResultMemory, STALL_TIME};
use crate::sidecar::pool::{ExchangeError, ExchangeErrorKind, incomplete_response};
use crate::sidecar::response::check_uncompressed;
use crate::state::{JobAttempt, JobError, JobErrorKind, PROGRESS_MAX_BYTES};

/// The rest of an unsuccessful response is not read.
const ERROR_BODY_MAX_BYTES: usize = 16 * 1024;
const NO_RESULT: &str = r#"the response ends without a result; a job that has none must respond with {"result": null}"#;

pub(super) struct ResponseReader<'a> {
    job: &'a JobAttempt,
    memory: &'a ResultMemory,
    /// Held while the decoder has more than a progress.
    permit: Option<SemaphorePermit<'a>>,
    decoder: JobDecoder,
    /// Why the decoder has ended the response early.
    rejection: Option<MissingResult>,
    /// Whether the request may have met a connection that the worker had closed.
    pub(super) was_connection_stale: bool,
}

impl<'a> ResponseReader<'a> {
    pub(super) fn new(job: &'a JobAttempt, memory: &'a ResultMemory) -> Self {
        Self { job, memory, permit: None, decoder: JobDecoder::default(), rejection: None, was_connection_stale: false }
    }

    /// Decodes the body of a successful response. That of any other is returned.
    pub(super) async fn read(&mut self, response: Response<Incoming>) -> Result<Response<Bytes>, ExchangeError> {
        let (head, mut body) = response.into_parts();
        let mut response = Response::from_parts(head, Bytes::new());
        let mut error_body = Vec::new();

        while error_body.len() < ERROR_BODY_MAX_BYTES
            && let Some(chunk) = self.next_chunk(&mut body).await?
        {
            if response.status().is_success() {
                *response.body_mut() = chunk;
                check_uncompressed(&response).map_err(|reason| self.reject(MissingResult::Invalid(reason)))?;
                self.decode(&std::mem::take(response.body_mut()))?;
            } else {
                error_body.extend_from_slice(&chunk);
            }
        }

        Ok(response.map(|_| error_body.into()))
    }

    /// `None` at the end of the body.
    async fn next_chunk(&mut self, body: &mut Incoming) -> Result<Option<Bytes>, ExchangeError> {
        if self.decoder.buffered_bytes() <= PROGRESS_OBJECT_MAX_BYTES {
            self.permit = None;
        } else if self.permit.is_none() {
            self.permit = self.memory.reserve().await;
        }

        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            () = self.memory.wait_for_eviction(), if self.permit.is_some() => return Err(self.describe_stall()),
        };

        let frame = frame.transpose().map_err(|error| describe_cut(&error))?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    fn decode(&mut self, chunk: &[u8]) -> Result<(), ExchangeError> {
        let job = self.job;
        let mut report = |progress: ProgressReport<'_>| match progress {
            ProgressReport::Json(json) => job.set_progress_json(json),
            ProgressReport::TooLarge(bytes) => job.skip_progress(bytes),
        };

        self.decoder.push(chunk, &mut report).map_err(|missing| self.reject(missing))
    }

    fn reject(&mut self, missing: MissingResult) -> ExchangeError {
        self.rejection = Some(missing);

        ExchangeError { reason: String::new(), kind: ExchangeErrorKind::BadResponse }
    }

    fn describe_stall(&self) -> ExchangeError {
        let reason = format!(
            "the worker sent nothing for {STALL_TIME:?} after {} bytes of a result, while other jobs needed that memory",
            self.decoder.buffered_bytes()
        );

        ExchangeError { reason, kind: ExchangeErrorKind::BadResponse }
    }

    /// Frees the memory of a response that has ended with this error.
    pub(super) fn abandon(&mut self, error: ExchangeError) -> JobError {
        self.decoder = JobDecoder::default();
        self.permit = None;

        self.rejection.take().map_or_else(|| JobError::new(error.reason), job_error)
    }

    /// Returns the result of a successful response that has been read to its end.
    pub(super) fn finish(&mut self, response: &Response<Bytes>) -> Result<Bytes, JobError> {
        self.permit = None;

        let is_streamed =
            !response.headers().contains_key(CONTENT_LENGTH) && response.status() != StatusCode::NO_CONTENT;

        match std::mem::take(&mut self.decoder).finish().map_err(job_error)? {
            Some(result) => Ok(result),
            // Some frameworks end a stream normally after an exception.
            None if is_streamed => Err(JobError::new(format!("{NO_RESULT}; see the worker's log"))),
            // The handler has returned nothing. Another attempt would only repeat its work.
            None => Err(JobError { cause: NO_RESULT.to_owned(), kind: JobErrorKind::Final }),
        }
    }

    pub(super) fn describe_timeout(&self) -> JobError {
        let limit = self.job.timeout();
        let problem =
            if self.decoder.has_result() { "sent its result, but did not end its response" } else { "did not finish" };

        let detail = match (self.decoder.skipping_bytes(), self.decoder.buffered_bytes()) {
            (Some(bytes), _) => {
                format!("; its progress had {bytes} bytes, over the limit of {PROGRESS_MAX_BYTES} bytes")
            }
            (None, bytes) if bytes > PROGRESS_OBJECT_MAX_BYTES && self.permit.is_none() => {
                "; its result was waiting for memory, so raise --memory".to_owned()
            }
            (None, _) => String::new(),
        };

        JobError::new(format!("the job {problem} within its timeout of {limit:?}{detail}"))
    }
}

fn job_error(missing: MissingResult) -> JobError {
    match missing {
        MissingResult::Invalid(reason) => JobError::new(format!("invalid response: {reason}")),
        MissingResult::TooLarge(bytes) => JobError { cause: String::new(), kind: JobErrorKind::ResultTooLarge(bytes) },
    }
}

/// A handler that fails after its status has been sent can only close the connection.
fn describe_cut(error: &hyper::Error) -> ExchangeError {
    let error = incomplete_response(error);

    ExchangeError { reason: format!("{}; see the worker's log", error.reason), ..error }
}
