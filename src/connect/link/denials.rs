//! The subjects that NATS has denied to any connection of this process.
//!
//! A denied message gets no response, so a command would otherwise only see a timeout. Commands open connections in
//! many places, and within other clients, so the list is not part of one.

use std::sync::LazyLock;

use tokio::sync::watch;

use crate::connect::raw::protocol::{SubscriptionError, denied_publish};

/// Later denials are not recorded.
const DENIALS_MAX: usize = 32;

static DENIALS: LazyLock<watch::Sender<Vec<DeniedSubject>>> = LazyLock::new(watch::Sender::default);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeniedSubject {
    /// The connection's inbox, so that no response can arrive.
    Inbox,
    /// A subject to publish or subscribe to.
    Other(String),
}

/// Records the denial in a server's error, if it has one. `inbox_prefix` ends with a dot.
pub(super) fn record(error: &str, inbox_prefix: &str) {
    let denial = match (SubscriptionError::parse(error), denied_publish(error)) {
        (Some(SubscriptionError::Denied(subject)), _) if subject.starts_with(inbox_prefix) => DeniedSubject::Inbox,
        (Some(SubscriptionError::Denied(subject)), _) => DeniedSubject::Other(subject.to_owned()),
        // A client only tests its connection that way.
        (_, Some(subject)) if !subject.starts_with(inbox_prefix) => DeniedSubject::Other(subject.to_owned()),
        _ => return,
    };

    DENIALS.send_if_modified(|denials| {
        let is_new = denials.len() < DENIALS_MAX && !denials.contains(&denial);
        denials.extend(is_new.then_some(denial));
        is_new
    });
}

/// The denials so far, oldest first.
pub(crate) fn watch_denials() -> watch::Receiver<Vec<DeniedSubject>> {
    DENIALS.subscribe()
}
