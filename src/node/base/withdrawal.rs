//! Passes the requests to withdraw and to rejoin from a node's handle to the code that runs the node.

use tokio::sync::watch;

/// The latest request. Each one ends the current incarnation.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct WithdrawalRequest {
    /// Counts the requests.
    pub(in crate::node) number: u64,
    /// Why the node must stay out of the ring. `None` if it may join.
    pub(in crate::node) reason: Option<String>,
}

/// Shared by the handle and the node's main task.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct Withdrawal {
    requested: watch::Sender<WithdrawalRequest>,
    /// The number of the last request that has taken effect.
    completed: watch::Sender<u64>,
}

impl Withdrawal {
    /// Withdraws the node. The future resolves once the node holds nothing.
    pub(in crate::node) fn withdraw(&self, reason: String) -> impl Future<Output = ()> + Send + use<> {
        let mut number = 0;
        let mut completed = self.completed.subscribe();
        self.requested.send_modify(|request| {
            number = request.number + u64::from(request.reason.is_none());
            *request = WithdrawalRequest { number, reason: Some(reason) };
        });

        async move { drop(completed.wait_for(|completed| *completed >= number).await) }
    }

    pub(in crate::node) fn rejoin(&self) {
        self.requested.send_modify(|request| request.number += u64::from(request.reason.take().is_some()));
    }

    pub(in crate::node) fn latest(&self) -> WithdrawalRequest {
        self.requested.borrow().clone()
    }

    /// Waits for a request after the one with this number.
    pub(in crate::node) fn after(&self, number: u64) -> impl Future<Output = ()> + Send + use<> {
        let mut requested = self.requested.subscribe();
        async move { drop(requested.wait_for(|request| request.number > number).await) }
    }

    pub(in crate::node) fn complete(&self, number: u64) {
        self.completed.send_replace(number);
    }
}
