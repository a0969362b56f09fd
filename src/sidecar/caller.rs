//! Routes an HTTP caller's request to the owner, with its body's label and its headers.

use bytes::Bytes;

use super::body_label::BodyLabel;
use super::response::CallResponse;
use super::service::WorkerService;
use crate::node::Ring;
use crate::service::{CallerHeaders, ServiceError};

pub(crate) struct HttpCall<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) operation: &'a str,
    pub(crate) label: BodyLabel,
    pub(crate) headers: CallerHeaders,
    pub(crate) body: Bytes,
}

impl HttpCall<'_> {
    pub(crate) async fn send(self, ring: &Ring, service: &WorkerService) -> Result<CallResponse, ServiceError> {
        let operation = self.label.attach_to(self.operation, &self.headers);
        let reply = ring.call(self.key, &operation, self.body).timeout(service.limits.http_timeout).await?;

        CallResponse::decode(&reply.payload)
    }
}
