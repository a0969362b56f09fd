//! Tests of the in-memory bus's faults: loss, delay, duplication and disconnection.

use futures::StreamExt;

use super::*;

fn message(subject: &str) -> Message {
    Message { subject: subject.to_owned(), ..Message::default() }
}

#[tokio::test]
async fn the_same_seed_chooses_the_same_members_of_a_queue_group() {
    let run = |seed| async move {
        let switch = MemSwitch::new(seed);
        let bus = switch.bus();
        let mut first = bus.subscribe("a", Some("q"), 64).await.unwrap();
        let _second = bus.subscribe("a", Some("q"), 64).await.unwrap();
        let mut received = Vec::new();

        for _ in 0..64 {
            bus.publish(message("a")).await.unwrap();
            received.push(futures::FutureExt::now_or_never(first.next()).is_some());
        }

        received
    };

    assert_eq!(run(7).await, run(7).await);
    assert_ne!(run(7).await, run(8).await);
}

#[tokio::test]
async fn a_disconnected_bus_gets_nothing_and_the_rest_of_its_queue_group_serves() {
    let switch = MemSwitch::new(1);
    let bus_a = switch.bus();
    let bus_b = switch.bus();
    let sender = switch.bus();
    let mut disconnected = bus_a.subscribe("a", Some("q"), 64).await.unwrap();
    let mut serving = bus_b.subscribe("a", Some("q"), 64).await.unwrap();

    bus_a.set_connected(false);

    for _ in 0..16 {
        sender.publish(message("a")).await.unwrap();
    }

    assert_eq!(serving.by_ref().take(16).count().await, 16);
    assert!(futures::FutureExt::now_or_never(disconnected.next()).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_lost_request_times_out() {
    let switch = MemSwitch::new(1);
    let bus = switch.bus();
    let _unread = bus.subscribe("a", None, 1).await.unwrap();

    switch.set_loss(1.0);
    let timeout = Duration::from_secs(60);
    let outcome = bus.request("a", Vec::new(), Bytes::new(), timeout).await;
    assert_eq!(outcome, Err(RequestError::Timeout("a".to_owned(), timeout)));
    assert_eq!(bus.pending(), 0);
}

async fn payloads(source: &mut Subscription, count: usize) -> Vec<Bytes> {
    source.take(count).map(|message| message.payload).collect().await
}

#[tokio::test(start_paused = true)]
async fn delayed_messages_keep_their_order_per_subject_and_overtake_each_other_across_subjects() {
    let switch = MemSwitch::new(1);
    let sender = switch.bus();
    let bus = switch.bus();
    let mut all = bus.subscribe("a.*", None, 64).await.unwrap();

    switch.set_faults(BusFaults { delay: Duration::from_millis(50), ..BusFaults::default() });

    for n in 0..20u8 {
        let subject = if n % 2 == 0 { "a.even" } else { "a.odd" };
        sender.publish(Message { payload: Bytes::copy_from_slice(&[n]), ..message(subject) }).await.unwrap();
    }

    let received: Vec<u8> = payloads(&mut all, 20).await.iter().map(|payload| payload[0]).collect();
    let with_parity = |parity: u8| received.iter().copied().filter(|n| n % 2 == parity).collect::<Vec<_>>();
    assert!(with_parity(0).is_sorted() && with_parity(1).is_sorted(), "{received:?}");
    assert!(!received.is_sorted(), "{received:?}");
    assert!(switch.fault_counts().delayed > 10 && switch.fault_counts().reordered > 0);
}

#[tokio::test(start_paused = true)]
async fn a_duplicated_request_completes_once() {
    let switch = MemSwitch::new(1);
    let caller = switch.bus();
    let bus = switch.bus();
    let mut requests = bus.subscribe("a", None, 8).await.unwrap();

    switch.set_faults(BusFaults { duplicate: 1.0, ..BusFaults::default() });
    let responding = async {
        for _ in 0..2 {
            let reply = requests.next().await.unwrap().reply.unwrap();
            bus.publish(message(&reply)).await.unwrap();
        }
    };

    let requesting = caller.request("a", Vec::new(), Bytes::new(), Duration::from_secs(1));
    let (response, ()) = tokio::join!(requesting, responding);
    assert!(response.is_ok());
    assert_eq!(switch.fault_counts().duplicated, 1);
}

#[tokio::test(start_paused = true)]
async fn one_way_outages_drop_messages_silently() {
    let switch = MemSwitch::new(1);
    let bus_a = switch.bus();
    let bus_b = switch.bus();
    let mut source = bus_b.subscribe("a", None, 8).await.unwrap();

    bus_a.set_link_open(false, true);
    bus_a.publish(message("a")).await.unwrap();

    let timeout = Duration::from_secs(1);
    let outcome = bus_a.request("a", Vec::new(), Bytes::new(), timeout).await;
    assert_eq!(outcome, Err(RequestError::Timeout("a".to_owned(), timeout)));

    bus_a.set_link_open(true, true);
    bus_b.set_link_open(true, false);
    bus_a.publish(message("a")).await.unwrap();
    assert!(futures::FutureExt::now_or_never(source.next()).is_none());
    assert_eq!(switch.fault_counts().swallowed, 3);
}

#[tokio::test(start_paused = true)]
async fn no_responders_is_delayed_like_a_response() {
    let switch = MemSwitch::new(1);
    let bus = switch.bus();
    bus.set_delay(Duration::from_millis(50));

    let outcome = bus.request("a", Vec::new(), Bytes::new(), Duration::from_secs(1)).await;
    assert_eq!(outcome, Err(RequestError::NoResponders("a".to_owned())));
    assert!(switch.fault_counts().delayed > 0);
}

#[tokio::test(start_paused = true)]
async fn a_delayed_subscription_is_registered_by_the_next_send_or_round_trip() {
    let switch = MemSwitch::new(1);
    switch.set_faults(BusFaults { subscribe: Duration::from_millis(1000), ..BusFaults::default() });

    let listener = switch.bus();
    let sender = switch.bus();
    for (round, action) in ["nothing", "flush", "publish", "trip", "wait"].into_iter().enumerate() {
        let mut source = listener.subscribe("a", None, 8).await.unwrap();

        match action {
            "flush" => listener.flush().await.unwrap(),
            "publish" => listener.publish(message("b")).await.unwrap(),
            "trip" => listener.simulate_round_trip(),
            "wait" => tokio::time::sleep(Duration::from_millis(1001)).await,
            _ => {}
        }

        sender.publish(message("a")).await.unwrap();
        assert_eq!(futures::FutureExt::now_or_never(source.next()).is_some(), action != "nothing", "{action}");
        assert_eq!(switch.fault_counts().subscribed_late, round as u64 + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_in_flight_to_a_subscription_stay_ordered_and_are_lost_when_it_is_dropped() {
    let switch = MemSwitch::new(1);
    switch.set_faults(BusFaults { delay_in: Duration::from_millis(50), ..BusFaults::default() });

    let listener = switch.bus();
    let sender = switch.bus();
    let mut source = listener.subscribe("a.*", None, 64).await.unwrap();
    let subjects: Vec<String> = (0..32).map(|n| format!("a.{n}")).collect();

    for subject in &subjects {
        sender.publish(message(subject)).await.unwrap();
    }

    let received: Vec<String> = source.by_ref().take(32).map(|message| message.subject).collect().await;
    assert_eq!(received, subjects);

    sender.publish(message("a.b")).await.unwrap();
    drop(source);

    let mut next = listener.subscribe("a.*", None, 64).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(1), next.next()).await.is_err());
}
