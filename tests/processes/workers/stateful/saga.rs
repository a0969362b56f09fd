//! The example `trip.go`, with a booking service that is slow, refuses and fails.

use std::ops::Range;
use std::process::Command;

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::json;

use super::examples::build_go;
use super::fixture::{StatefulRing, signal_worker};
use crate::common::cli::root;
use crate::common::event_stream::EventStream;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::workers::fixture::{LIMIT, drain};

const CITIES: [&str; 4] = ["Oslo", "Venice", "Lima", "Atlantis"];
const TRIPS: usize = 64;
const FLAGS: &str = "--partitions 8 --worker-timeout 20s --consistency quorum";

async fn book(ring: &StatefulRing, name: &str, trips: Range<usize>) {
    let book_one = async |trip: usize| {
        eventually(LIMIT, "the trip has started", || async {
            let answer = ring.call(name, "book", &json!({ "key": format!("t{trip}"), "city": CITIES[trip % 4] })).await;
            (answer.status == 200).then_some(()).ok_or_else(|| answer.text())
        })
        .await;
    };

    join_all(trips.map(book_one)).await;
}

/// Waits for the trip's end as a caller would.
async fn is_booked(ring: &StatefulRing, name: &str, trip: usize) -> bool {
    let key = format!("t{trip}");
    let mut watch = EventStream::open(&ring.node(name).url(&format!("/v1/watch/status?key={key}")).await, &[]).await;

    // Only the final statuses end like this.
    watch.assert_receives("ed\"").await;
    ring.state(name, &key).await["status"] == "booked"
}

#[tokio::test]
async fn every_trip_ends_with_three_bookings_or_none_through_a_crash_a_deploy_and_a_restore() {
    let port = free_ports(1)[0];
    let mut python = Command::new("python3");
    python.arg(root().join("tests/processes/workers/apps/agency.py")).env("PORT", port.to_string());

    let agency = NodeProcess::spawn_command("agency", python);
    let url = format!("http://127.0.0.1:{port}/");
    agency.wait_log("listening", LIMIT).await;

    let mut ring = StatefulRing::new().await;
    let worker = format!("env AGENCY={url} {}", build_go(&ring, "examples/workers/trip.go"));
    for name in ["w1", "w2", "w3"] {
        ring.spawn(name, FLAGS, &worker);
    }
    ring.settled().await;

    book(&ring, "w1", 0..16).await;
    ring.node("w3").kill9();
    ring.spawn("w3", FLAGS, &worker);
    ring.settled().await;

    book(&ring, "w1", 16..32).await;
    signal_worker(ring.node("w1"), Signal::TERM);
    drain(ring.node("w2")).await;
    ring.spawn("w2", FLAGS, &worker);
    ring.settled().await;

    // The ring gets further after its export, and then loses all of its data.
    let path = ring.folder_of("files").join("trips.jsonl").display().to_string();
    book(&ring, "w1", 32..48).await;
    ring.billing.run(&format!("export {path}"), 0).await;
    assert!(std::fs::read_to_string(&path).unwrap().contains(r#""job":"#));

    book(&ring, "w1", 48..TRIPS).await;
    is_booked(&ring, "w1", 48).await;
    ring.cluster.nodes.iter().for_each(NodeProcess::kill9);

    ring.spawn("t1", "--platform target --partitions 3 --lease 10s --worker-timeout 20s", &worker)
        .wait_ready(LIMIT)
        .await;
    ring.billing.run(&format!("import {path} --platform target"), 0).await;
    book(&ring, "t1", 0..TRIPS).await;

    let outcomes = join_all((0..TRIPS).map(|trip| is_booked(&ring, "t1", trip))).await;
    let bookings = Http::new().get(&url).await.unwrap().json();

    for (trip, is_booked) in outcomes.iter().enumerate() {
        assert_eq!(bookings[format!("t{trip}")].as_u64().unwrap_or(0), if *is_booked { 3 } else { 0 }, "trip {trip}");
        assert!(!is_booked || trip % 2 == 0, "trip {trip} is impossible");
    }

    assert!(outcomes.iter().filter(|is_booked| **is_booked).count() >= TRIPS / 4, "{outcomes:?}");
}
