//! Decides about operations that only some members offer, as during a rolling deploy that adds one.
//!
//! Any node routes such an operation. An owner that lacks it responds with `unavailable`, because a retry will succeed
//! once that owner is replaced. Only an operation that no member offers is a bad request.

use crate::rpc::routes::RouteTable;
use crate::service::{Service, ServiceError};
use crate::types::{ErrorCode, split_operation};

/// Starts the names of operations that only native callers may use.
const INTERNAL_PREFIX: char = '$';

/// The operations that this node's service offers to plain clients now.
pub(crate) fn own_operations(service: &dyn Service) -> Vec<&'static str> {
    let mut operations = service.operations();
    operations.retain(|operation| !operation.starts_with(INTERNAL_PREFIX));
    operations
}

/// Checks that some member offers the operation. `queries` are listed in the error too.
pub(crate) fn check_offered(
    service: &dyn Service,
    table: &RouteTable,
    operation: &str,
    queries: &[&str],
) -> Result<(), ServiceError> {
    let mut offered: Vec<&str> = own_operations(service);
    if offered.contains(&operation) || table.is_offered_by_peer(operation) {
        return Ok(());
    }

    offered.extend(queries);
    Err(ServiceError::unknown_operation(operation, &offered))
}

/// Checks that this node may execute a plain client's request, which another node may have accepted.
pub(super) fn check_own(service: &dyn Service, table: &RouteTable, operation: &str) -> Result<(), ServiceError> {
    let (name, _parameter) = split_operation(operation);
    let offered = own_operations(service);
    if offered.contains(&name) || offered.contains(&operation) {
        return Ok(());
    }

    Err(retryable_if_offered(service, table, name, ServiceError::unknown_operation(name, &offered)))
}

/// Replaces the service's `bad_request` with `unavailable`, if only other members offer the operation. Native requests
/// are not checked beforehand, because a service need not list the operations that it serves to them.
#[cold]
pub(crate) fn retryable_if_offered(
    service: &dyn Service,
    table: &RouteTable,
    operation: &str,
    error: ServiceError,
) -> ServiceError {
    let (operation, _parameter) = split_operation(operation);
    let is_missing = error.code == ErrorCode::BadRequest.as_str()
        && table.is_offered_by_peer(operation)
        && !service.operations().contains(&operation);
    if !is_missing {
        return error;
    }

    let cause = format!("only other nodes have the operation '{operation}', as during a rolling deploy");
    ServiceError::safe_to_retry(&cause)
}
