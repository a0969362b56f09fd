//! Sends an operator's command to the relay.

use std::time::Duration;

use crate::consumer::error::ConsumerError;
use crate::consumer::relay::wire::{RelayCommand, RelayReply, RelayState, control_subject};
use crate::rpc::{Bus, RequestError};
use crate::types::{BootClock, Clock, RingName};

/// A ring has no relay for a moment while its partition moves.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns once the relay has stored the command's effect.
pub(crate) async fn command_relay(
    bus: &dyn Bus,
    ring: &RingName,
    command: RelayCommand,
    timeout: Duration,
) -> Result<RelayState, ConsumerError> {
    let deadline = BootClock.now() + timeout;
    let payload = serde_json::to_vec(&command)
        .map_err(|error| ConsumerError::unsuitable("invalid position", error.to_string()))?;

    let response = loop {
        match bus.request(&control_subject(ring), Vec::new(), payload.clone().into(), timeout).await {
            Ok(response) => break response,
            Err(RequestError::NoResponders(_)) if BootClock.now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            Err(RequestError::NoResponders(_)) => {
                let problem = format!(
                    "ring '{ring}' is not running, has no owner of partition 0 at present, consumes no stream, or \
                     reads a prepared one by partition"
                );
                return Err(ConsumerError::unsuitable(problem, "check --platform, and see 'nats-ring status'"));
            }
            Err(error) => return Err(ConsumerError::JetStream(format!("{error}; the command may have taken effect"))),
        }
    };

    match serde_json::from_slice(&response.payload) {
        Ok(RelayReply::Done(state)) => Ok(state),
        Ok(RelayReply::Rejected { problem, remedy }) => Err(ConsumerError::Unsuitable { problem, remedy }),
        Ok(RelayReply::Failed(reason)) => Err(ConsumerError::JetStream(reason)),
        Err(error) => Err(ConsumerError::JetStream(format!("cannot parse the ring's response: {error}"))),
    }
}
