//! Tests the simulated link itself, on which the seeds with link faults rely.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use nats_ring::internals::rpc::mem::MemSwitch;
use nats_ring::internals::rpc::{Bus, Message};
use nats_ring::testing::LinkShape;

/// Sends messages of these sizes to different subjects. Returns the index and millisecond of each arrival.
#[allow(clippy::disallowed_methods)] // The clock is simulated.
async fn arrivals(outbound: LinkShape, inbound: LinkShape, sizes: &[usize]) -> Vec<(usize, u128)> {
    let switch = MemSwitch::new(1);
    let sender = switch.bus();
    let receiver = switch.bus();
    sender.link().outbound.set_shape(outbound);
    receiver.link().inbound.set_shape(inbound);
    let messages = receiver.subscribe("*", None, sizes.len()).await.unwrap();

    let start = tokio::time::Instant::now();
    for (index, size) in sizes.iter().enumerate() {
        let payload = Bytes::from(vec![0; *size]);
        sender.publish(Message { subject: index.to_string(), payload, ..Message::default() }).await.unwrap();
    }

    let messages = messages.take_until(tokio::time::sleep(Duration::from_secs(60)));
    messages.map(|message| (message.subject.parse().unwrap(), start.elapsed().as_millis())).collect().await
}

#[tokio::test(start_paused = true)]
async fn a_small_message_waits_behind_a_large_one_in_either_direction() {
    let slow = LinkShape::default().bandwidth(8_000_000).latency(Duration::from_millis(100));
    for [outbound, inbound] in [[slow, LinkShape::default()], [LinkShape::default(), slow]] {
        assert_eq!(arrivals(outbound, inbound, &[499_500, 1, 500_000]).await, [(0, 600), (1, 600), (2, 1100)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_link_later_delivers_in_order_as_much_as_its_queue_holds() {
    let stalled = LinkShape::default().stall(Duration::from_secs(7));
    let expected: Vec<_> = (0..67).map(|index| (index, 7000)).collect();
    assert_eq!(arrivals(stalled, LinkShape::default(), &[1_000_000; 70]).await, expected);
}
