//! Routes an HTTP caller's request to the owner, in the form that the owner's service understands.

use bytes::Bytes;

use super::body_label::BodyLabel;
use super::response::CallResponse;
use super::service::{WorkerService, may_label};
use crate::node::Ring;
use crate::service::{CallerHeaders, ServiceError};
use crate::types::ErrorCode;

pub(crate) struct HttpCall<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) operation: &'a str,
    pub(crate) label: BodyLabel,
    pub(crate) headers: CallerHeaders,
    pub(crate) body: Bytes,
}

impl HttpCall<'_> {
    pub(crate) async fn send(self, ring: &Ring, service: &WorkerService) -> Result<CallResponse, ServiceError> {
        let call = |operation| ring.call(self.key, operation, self.body.clone()).timeout(service.limits.http_timeout);
        let owner_reads_labels = || ring.is_owned_by_sidecar(self.key);
        let labelled_operation = self.label.attach_to(self.operation, &self.headers);

        if may_label(ring, self.key) {
            match call(&labelled_operation).await {
                Ok(reply) => return CallResponse::decode(&reply.payload),
                // The partition has moved to a Rust service meanwhile, which did not execute the call.
                Err(error) if error.code() == ErrorCode::BadRequest.as_str() && owner_reads_labels() != Some(true) => {}
                Err(error) => return Err(error.into()),
            }
        }

        let reply = call(self.operation).await?;
        Ok(CallResponse::new(&BodyLabel::default(), reply.payload))
    }
}
