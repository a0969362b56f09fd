//! Runs the refills that the state machine requests, and returns their outcomes to it.

use std::sync::Arc;

use super::executor::Executor;
use crate::node::base::catch_panic;
use crate::node::membership::SharedMachine;
use crate::node::replication::run_refill;
use crate::ring::{Input, RefillOutcome, RefillRequest};

pub(super) fn spawn(executor: &Executor, machine: &SharedMachine, request: RefillRequest) {
    let replicas = Arc::clone(&executor.replicas);
    let clock = Arc::clone(&executor.parts.clock);
    let inputs = executor.ingress.inputs.clone();
    let machine = machine.clone();

    executor.supervisor.spawn(async move {
        let may_continue = || machine.lock().continue_refill(clock.now(), &request);
        let result = catch_panic(run_refill(&replicas, &request, may_continue)).await;

        machine.lock().finish_refill(&request, result.unwrap_or_else(RefillOutcome::Failed));
        let _ = inputs.send(Input::Wake).await;
    });
}
