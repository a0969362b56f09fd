//! A stateful ring under test: its service, and the stream that it publishes to.

use futures::StreamExt;
use nats_ring::Ring;
use nats_ring::internals::rpc::{Bus, Message};
use nats_ring::state::Stateful;
use nats_ring::testing::TestRing;

use super::history::{MessageRecord, Recorder};
use crate::workers::faults::Fault;
use crate::workers::{Storage, WorkerRing, Workload};

pub(super) type World = WorkerRing<Recorder>;

impl Workload for Recorder {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let service = Stateful::new(self.clone()).operations(["add", "trouble"]).reads(["read"]).publish(["events.*"]);
        service.sync(storage == Storage::SyncedLog).start_in(ring, name).await.unwrap()
    }

    fn record_fault(&self, _: Fault, description: String) {
        self.history().faults.push(description);
    }
}

impl<W: AsRef<Recorder>> WorkerRing<W> {
    /// Records and acknowledges the published messages. Never returns.
    pub(crate) async fn run_stream(&self) {
        let bus = self.ring.bus();
        let mut messages = bus.subscribe("events.*", None, 4096).await.unwrap();

        while let Some(message) = messages.next().await {
            let (_, id) = message.headers.iter().find(|(name, _)| name == "Nats-Msg-Id").unwrap();
            let key = message.subject.strip_prefix("events.").unwrap().to_owned();
            let body = String::from_utf8(message.payload.to_vec()).unwrap();
            self.workload.as_ref().history().messages.push(MessageRecord { key, id: id.clone(), body });

            if !self.is_stream_silent.get() {
                let _ = bus.publish(Message { subject: message.reply.unwrap(), ..Message::default() }).await;
            }
        }

        unreachable!("the stream's subscription has ended");
    }
}
