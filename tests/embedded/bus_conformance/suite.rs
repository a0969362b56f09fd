//! The conformance test cases, generic over the bus.

use super::*;

pub(super) async fn a_request_gets_its_own_answer_with_headers_and_bytes_unchanged(fixture: impl Fixture) {
    let caller = fixture.bus();
    let owner = fixture.another().await;
    let serving = echo(Arc::clone(&owner), subscribe(&owner, "echo.*", None).await);
    let headers = vec![("X-Epoch".to_owned(), "7".to_owned())];

    let requests = (0..100).map(|n| {
        let caller = Arc::clone(&caller);
        let headers = headers.clone();
        async move { caller.request(&format!("echo.{n}"), headers, Bytes::from(n.to_string()), TIMEOUT).await }
    });

    for (n, answer) in futures::future::join_all(requests).await.into_iter().enumerate() {
        let answer = answer.unwrap();
        assert_eq!(answer.payload, n.to_string());
        assert_eq!(answer.headers, headers);
    }

    assert_eq!(fixture.pending(), 0);
    serving.abort();
}

pub(super) async fn a_request_nobody_listens_to_fails_at_once(fixture: impl Fixture) {
    let started = Instant::now();
    let outcome = fixture.bus().request("nobody", Vec::new(), Bytes::new(), TIMEOUT).await;
    assert_eq!(outcome, Err(RequestError::NoResponders("nobody".to_owned())));
    assert!(started.elapsed() < TIMEOUT / 2);
    assert_eq!(fixture.pending(), 0);
}

/// The server reports "no responders" only to the publishing connection, and only if that connection subscribes to the
/// reply subject.
pub(super) async fn of_a_request_forwarded_to_nobody_nobody_is_told(fixture: impl Fixture) {
    let caller = fixture.bus();
    let router = fixture.another().await;
    let mut requests = subscribe(&router, "front", None).await;
    let asking = tokio::spawn(async move { caller.request("front", Vec::new(), Bytes::new(), SHORT * 3).await });
    let request = next(&mut requests).await;

    router.publish(Message { subject: "nobody".to_owned(), ..request }).await.unwrap();
    assert_eq!(asking.await.unwrap(), Err(RequestError::Timeout("front".to_owned(), SHORT * 3)));
}

pub(super) async fn a_request_that_times_out_or_is_dropped_leaves_nothing_behind(fixture: impl Fixture) {
    let caller = fixture.bus();
    let deaf = fixture.another().await;
    let mut requests = subscribe(&deaf, "deaf", None).await;
    let outcome = caller.request("deaf", Vec::new(), Bytes::new(), SHORT).await;
    assert_eq!(outcome, Err(RequestError::Timeout("deaf".to_owned(), SHORT)));
    assert_eq!(fixture.pending(), 0);
    next(&mut requests).await;

    let asking = tokio::spawn(async move { caller.request("deaf", Vec::new(), Bytes::new(), TIMEOUT).await });
    let request = next(&mut requests).await;
    assert_eq!(fixture.pending(), 1);
    asking.abort();
    assert!(asking.await.unwrap_err().is_cancelled());
    assert_eq!(fixture.pending(), 0);
    // A late response is harmless.
    deaf.publish(message(&request.reply.unwrap(), "late")).await.unwrap();
    deaf.flush().await.unwrap();
}

pub(super) async fn one_of_a_queue_group_gets_each_message_and_every_plain_subscriber_does(fixture: impl Fixture) {
    let sender = fixture.bus();
    let one = fixture.another().await;
    let two = fixture.another().await;
    let mut group = [subscribe(&one, "work", Some("q")).await, subscribe(&two, "work", Some("q")).await];
    let mut plain = [subscribe(&one, "work", None).await, subscribe(&two, "*", None).await];
    let mut other = [subscribe(&one, "work", Some("other")).await];

    for n in 0..100 {
        sender.publish(message("work", &n.to_string())).await.unwrap();
    }

    let shares = arrived(&sender, &mut group).await;
    assert_eq!(shares.iter().sum::<usize>(), 100, "{shares:?}");
    assert!(shares.iter().all(|share| *share > 0), "{shares:?}");
    assert_eq!(arrived(&sender, &mut plain).await, [100, 100]);
    assert_eq!(arrived(&sender, &mut other).await, [100]);
}

pub(super) async fn messages_of_one_sender_arrive_in_order(fixture: impl Fixture) {
    let sender = fixture.bus();
    let receiver = fixture.another().await;
    let mut subscription = subscribe(&receiver, "a.>", None).await;

    for n in 0..500 {
        sender.publish(message(&format!("a.{}", n % 3), &n.to_string())).await.unwrap();
    }

    for n in 0..500 {
        assert_eq!(next(&mut subscription).await.payload, n.to_string());
    }
}

pub(super) async fn a_dropped_subscription_is_unsubscribed(fixture: impl Fixture) {
    let bus = fixture.bus();
    let subscription = subscribe(&bus, "gone", None).await;
    drop(subscription);
    bus.flush().await.unwrap();

    let outcome = bus.request("gone", Vec::new(), Bytes::new(), TIMEOUT).await;
    assert_eq!(outcome, Err(RequestError::NoResponders("gone".to_owned())));
}

pub(super) async fn a_subscription_let_go_of_ends_after_so_many_more_at_the_most_and_loses_nothing(
    fixture: impl Fixture,
) {
    let receiver = fixture.another().await;
    let sender = fixture.another().await;
    let mut subscription = subscribe(&receiver, "leaving", Some("group")).await;

    sender.publish(message("leaving", "0")).await.unwrap();
    next(&mut subscription).await;
    subscription.let_go(3);
    receiver.flush().await.unwrap();

    let mut staying = subscribe(&receiver, "leaving", Some("group")).await;

    // No message is lost, whichever group member receives it.
    for number in 1..=100 {
        sender.publish(message("leaving", &number.to_string())).await.unwrap();
    }

    let mut left = 0;
    while tokio::time::timeout(TIMEOUT, subscription.next()).await.unwrap().is_some() {
        left += 1;
    }

    assert!(left <= 3, "{left}");

    for _ in left..100 {
        next(&mut staying).await;
    }
}

pub(super) async fn messages_beyond_the_capacity_are_dropped_and_counted(fixture: impl Fixture) {
    let sender = fixture.another().await;
    let receiver = fixture.bus();
    let mut slow = receiver.subscribe("slow", None, 10).await.unwrap();

    receiver.flush().await.unwrap();

    for n in 0..25 {
        sender.publish(message("slow", &n.to_string())).await.unwrap();
    }

    sender.flush().await.unwrap();

    // After this round trip, all the messages have reached the receiver's connection.
    receiver.flush().await.unwrap();

    for n in 0..10 {
        assert_eq!(next(&mut slow).await.payload, n.to_string());
    }

    assert!(tokio::time::timeout(SHORT, slow.next()).await.is_err(), "more than the capacity was kept");
    assert_eq!(receiver.dropped(), 15);

    sender.publish(message("slow", "again")).await.unwrap();
    assert_eq!(next(&mut slow).await.payload, "again");
}

pub(super) async fn a_message_over_the_limit_is_refused_and_one_at_the_limit_is_not(fixture: impl Fixture) {
    let bus = fixture.bus();
    let limit = bus.max_payload();
    let mut subscription = subscribe(&bus, "big", None).await;
    let of = |bytes: usize| Message { payload: Bytes::from(vec![0; bytes]), ..message("big", "") };
    let refused = BusError::TooLarge { size: limit + 1, limit };
    assert_eq!(bus.publish(of(limit + 1)).await, Err(refused.clone()));

    let request = bus.request("big", Vec::new(), of(limit + 1).payload, TIMEOUT).await;
    assert_eq!(request, Err(RequestError::NotSent(refused)));

    let with_header = Message { headers: vec![("A".to_owned(), "b".to_owned())], ..of(limit) };
    assert!(matches!(bus.publish(with_header).await, Err(BusError::TooLarge { .. })));

    bus.publish(of(limit)).await.unwrap();
    assert_eq!(next(&mut subscription).await.payload.len(), limit);
}

pub(super) async fn malformed_subjects_are_refused(fixture: impl Fixture) {
    let bus = fixture.bus();
    for bad in ["", "a b"] {
        assert!(matches!(bus.publish(message(bad, "")).await, Err(BusError::Client(_))), "{bad:?}");
        let request = bus.request(bad, Vec::new(), Bytes::new(), TIMEOUT).await;
        assert!(matches!(request, Err(RequestError::NotSent(BusError::Client(_)))), "{bad:?}: {request:?}");
        assert!(matches!(bus.subscribe(bad, None, 1).await, Err(BusError::Client(_))), "{bad:?}");
    }
}

pub(super) async fn nothing_is_sent_while_disconnected(mut fixture: impl Fixture) {
    let bus = fixture.bus();
    assert!(bus.is_connected());

    let _subscription = subscribe(&bus, "a", None).await;
    fixture.cut().await;
    assert!(!bus.is_connected());
    assert_eq!(bus.publish(message("a", "")).await, Err(BusError::Disconnected));

    let request = bus.request("a", Vec::new(), Bytes::new(), TIMEOUT).await;
    assert_eq!(request, Err(RequestError::NotSent(BusError::Disconnected)));
    assert_eq!(bus.flush().await, Err(BusError::Disconnected));
    assert_eq!(fixture.pending(), 0);
}
