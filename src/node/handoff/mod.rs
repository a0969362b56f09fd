//! Moves a partition between owners: calls the service's hooks, transfers its state, and tracks offers.
//!
//! Hook calls for one partition run one at a time, in order. Transferred state is used only if every chunk has arrived.
//! The ring state machine decides each step. Start at `hooks`, then `transfer`.

mod activity;
mod failures;
mod hooks;
mod offers;
mod staging;
pub(super) mod transfer;

pub(super) use activity::{TransferActivity, TransferId};
pub(super) use failures::HookFailures;
pub(super) use hooks::Hooks;
pub(super) use offers::{Offers, PendingOffer, TransferredState};
pub(super) use staging::Staging;
pub(super) use transfer::{TransferSummary, seal_verdict};
