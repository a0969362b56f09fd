//! A slow or failing key, or a full disk, does not stop the sends of other keys in real sidecars.

use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error};
use super::message_lists::declare;
use super::streams::{ring_with_orders, start_one};
use crate::common::http::Answer;
use crate::workers::fixture::{shows, until};

/// A key is full with 4 MiB of sends.
const SMALL: &str = "--memory 64MiB";

fn add_to(key: &str, body: Value) -> Value {
    json!({ "key": key, "operation": "add", "body": body })
}

async fn send(ring: &StatefulRing, node: &str, from: &str, sends: Value) -> Answer {
    ring.respond(node, from, &json!({ "send": sends }).to_string()).await
}

/// The worker adds the filler, so the call itself is small.
async fn send_large(ring: &StatefulRing, node: &str, from: &str, to: &str, bytes: usize) -> Answer {
    let response = json!({ "send": [add_to(to, json!({ "by": 1, "padding": "FILLER" }))] });

    ring.call(node, "respond", &json!({ "key": from, "text": response.to_string(), "filler": bytes })).await
}

/// Makes the key `broken` fail, and sends to it until it is full. Returns the number of its sends.
async fn fill_broken_key(ring: &StatefulRing, node: &str) -> usize {
    ring.respond(node, "broken", r#"{"state":"not a number"}"#).await;

    for accepted in 0..100 {
        let answer = send_large(ring, node, &format!("payer-{accepted}"), "broken", 300_000).await;

        if answer.status != 200 {
            assert_error(&answer, "overloaded", "key 'broken' is full");
            return accepted;
        }
    }

    panic!("the key has not become full");
}

/// The account counts a send twice until its sender has deleted it, so the first rejection can come early.
async fn fill_broken_key_for_good(ring: &StatefulRing) -> usize {
    let mut accepted = 0;

    loop {
        let more = fill_broken_key(ring, "w1").await;
        accepted += more;

        shows(ring.node("w1"), "/metrics", &format!("state_pending_sends {accepted}")).await;
        if more == 0 {
            return accepted;
        }
    }
}

#[tokio::test]
async fn an_operator_finds_the_full_key_and_discards_its_sends_in_one_run() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} {SMALL}"), SCRIPTED).await;
    let accepted = fill_broken_key_for_good(&ring).await;

    // It is so large that even a turn that has waited finds no room.
    let large = json!({ "send": [add_to("broken", json!({ "by": 1, "padding": "x".repeat(700_000) }))], "state": 1 });
    assert_eq!(send(&ring, "w1", "ann", json!([add_to("victim", json!({ "result": large }))])).await.status, 200);
    shows(ring.node("w1"), "/v1/state/victim", r#""waits_for":"broken""#).await;

    assert_eq!(send(&ring, "w1", "ann", json!([add_to("bob", json!({ "by": 5 }))])).await.status, 200);
    ring.wait_for_state("w1", "bob", json!(5)).await;

    assert_eq!(ring.billing.run("state list --failing", 0).await, "broken");
    assert!(ring.billing.run("state get victim", 0).await.contains("room for its sends to key 'broken'"));
    assert!(ring.billing.run("state skip victim --all-sends", 13).await.contains("only wait for key 'broken'"));

    let discarded = ring.billing.run("state skip broken --all-sends", 0).await;
    assert_eq!(discarded, format!("discarded {accepted} sends to 'broken' in ring 'billing'"));
    ring.wait_for_state("w1", "victim", json!(1)).await;
}

#[tokio::test]
async fn a_message_that_waits_for_a_full_key_is_no_failure_and_its_status_names_that_key() {
    assert_message_only_waits(Value::Null).await;
}

#[tokio::test]
async fn a_turn_of_several_messages_that_waits_for_a_full_key_is_no_failure() {
    assert_message_only_waits(json!(100)).await;
}

async fn assert_message_only_waits(messages_per_turn: Value) {
    let mut ring = ring_with_orders().await;
    declare(&ring, "w1", messages_per_turn);
    ring.billing.add_stream("DEAD", json!({})).await;
    start_one(&mut ring, &format!("{SMALL} --dead-letter dead.x --max-attempts 1")).await;
    fill_broken_key_for_good(&ring).await;

    // A turn that has waited may exceed the limit by an eighth, which the first of these uses up.
    let large = json!({ "send": [add_to("broken", json!({ "by": 1, "padding": "FILLER" }))], "state": 1 });
    for key in ["first", "victim"] {
        ring.billing
            .publish(&format!("orders.{key}"), &json!({ "result": large, "filler": 700_000 }).to_string())
            .await;
        ring.wait_for_state("w1", "first", json!(1)).await;
    }

    // More than the buffer of the partition.
    ring.billing.publish_burst("orders.victim", r#"{"by":1}"#, 300).await;
    for key in ["a", "b", "c", "d"] {
        ring.billing.publish(&format!("orders.{key}"), r#"{"by":1}"#).await;
        ring.wait_for_state("w1", key, json!(1)).await;
    }

    ring.billing.wait_for_line("stream status", "of key 'victim': it only waits: key 'broken' is full").await;
    assert_eq!(ring.billing.run("state list --failing", 0).await, "broken");

    assert!(ring.billing.run("state skip victim", 10).await.contains("only waits for room to send to key 'broken'"));

    ring.billing.run("state set broken 0", 0).await;
    ring.wait_for_state("w1", "victim", json!(301)).await;

    assert_eq!(ring.billing.stored_count("DEAD").await, 0);
    shows(ring.node("w1"), "/metrics", "consumer_failures_total 0").await;
}

#[tokio::test]
async fn seventy_slow_sends_delay_no_other_if_max_calls_allows_them() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --max-calls 1024 --call-timeout 10m"), SCRIPTED).await;
    let keys = Vec::from_iter((0..70).map(|number| format!("slow-{number}")));

    let sends = keys.iter().map(|key| add_to(key, json!({ "by": 1, "sleep": 500, "record": true })));
    assert_eq!(send(&ring, "w1", "ann", sends.collect()).await.status, 200);
    until("all slow sends run", || keys.iter().all(|key| !ring.recorded_ids("w1", key).is_empty())).await;

    assert_eq!(send(&ring, "w1", "ann", json!([add_to("bob", json!({ "by": 5 }))])).await.status, 200);
    ring.wait_for_state("w1", "bob", json!(5)).await;
}

#[tokio::test]
async fn hanging_timers_and_sends_together_leave_a_quarter_of_the_worker_to_calls() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --max-calls 8 --call-timeout 10m"), SCRIPTED).await;

    for number in 0..8 {
        let slow_send = add_to(&format!("slow-{number}"), json!({ "by": 1, "sleep": 500 }));
        let response = json!({ "state": "hanging timer", "timer": 0, "send": [slow_send] });

        assert_eq!(ring.respond("w1", &format!("sleeper-{number}"), &response.to_string()).await.status, 200);
    }

    ring.billing.wait_for_line("alerts", "of the 6 running background turns").await;
    assert_eq!(ring.add("w1", "bob", 5).await, 5);

    let skipped = ring.billing.run("state skip slow-0 --all-sends --timeout 1s", 13).await;
    assert!(skipped.contains("add a --timeout above") && !skipped.contains("Idempotency-Key"), "{skipped}");
}

#[tokio::test]
async fn crashes_of_the_owners_of_a_full_key_lose_none_of_its_sends_and_stop_no_others() {
    let flags = format!("{PATIENT} {SMALL} --consistency quorum");
    let mut ring = StatefulRing::start(3, &flags, SCRIPTED).await;
    let mut accepted = fill_broken_key(&ring, "w1").await;

    for round in 1..=3 {
        let owner = ring.owner("w1", "broken").await;
        ring.cluster.take(&owner).kill9();
        ring.settled().await;

        let survivor = if owner == "w1" { "w2" } else { "w1" };
        accepted += fill_broken_key(&ring, survivor).await;

        for payer in 0..16 {
            let answer =
                send(&ring, survivor, &format!("payer-{payer}"), json!([add_to("bob", json!({ "by": 1 }))])).await;
            assert_eq!(answer.status, 200, "{}", answer.text());
        }

        ring.wait_for_state(survivor, "bob", json!(round * 16)).await;
        ring.spawn(&owner, &format!("--partitions 8 {flags}"), SCRIPTED);
        ring.settled().await;
    }

    assert!(accepted <= 27, "the whole account is 27 sends, but {accepted} were accepted");

    ring.billing.run("state set broken 0", 0).await;
    ring.wait_for_state("w1", "broken", json!(accepted)).await;
}

#[cfg(target_os = "linux")]
mod resources {
    use std::process::Command;
    use std::time::Duration;

    use futures::{StreamExt, stream};
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

    use super::*;
    use crate::common::eventually::eventually;
    use crate::common::node::NodeProcess;
    use crate::workers::fixture::get;

    fn peak_mib(node: &NodeProcess) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();

        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() / 1024
    }

    /// A write beyond the limit on file sizes then fails, instead of killing the process.
    fn ignoring_file_size_signal(command: &Command) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"trap '' XFSZ && exec "$0" "$@""#]).arg(command.get_program()).args(command.get_args());
        shell.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell.current_dir(command.get_current_dir().unwrap());

        shell
    }

    fn set_disk_full(node: &NodeProcess, is_full: bool) {
        let maximum = getrlimit(Resource::Fsize).maximum;
        let limit = Rlimit { current: if is_full { Some(0) } else { maximum }, maximum };

        prlimit(Pid::from_raw(node.pid().try_into().unwrap()), Resource::Fsize, limit).unwrap();
    }

    #[tokio::test]
    async fn large_sends_from_many_partitions_to_a_failing_key_stay_within_the_memory_margin() {
        let mut ring = StatefulRing::new().await;
        ring.spawn("w1", &format!("{PATIENT} --memory 128MiB --partitions 256"), SCRIPTED);
        ring.settled().await;
        ring.respond("w1", "broken", r#"{"state":"not a number"}"#).await;

        let ring = &ring;
        let pay =
            |number| async move { send_large(ring, "w1", &format!("payer-{number}"), "broken", 700_000).await.status };
        let statuses: Vec<_> = stream::iter(0..400).map(pay).buffer_unordered(8).collect().await;

        let accepted = statuses.iter().filter(|status| **status == 200).count();
        assert!((6..=14).contains(&accepted), "half of the account is 12 sends, but {accepted} were accepted");
        assert!(peak_mib(ring.node("w1")) <= 192, "{} MiB", peak_mib(ring.node("w1")));
    }

    #[tokio::test]
    async fn sends_and_messages_resume_within_30_seconds_when_one_of_three_disks_is_full() {
        let mut ring = StatefulRing::new().await;
        ring.billing.add_stream("SEEN", json!({})).await;

        for name in ["w1", "w2", "w3"] {
            let data_dir = ring.folder_of(name).join("data");
            let flags =
                format!("--partitions 8 --consistency quorum --publish seen.* --data-dir {}", data_dir.display());

            // Calls then continue at once, and only their sends and messages wait for the disk.
            let command = ring.command(name, &format!("{PATIENT} {flags} --sync=false"), SCRIPTED);

            ring.cluster.spawn_command(name, ignoring_file_size_signal(&command));
        }

        ring.settled().await;
        set_disk_full(ring.node("w3"), true);

        let effects = json!({ "send": [add_to("bob", json!({ "by": 1 }))], "publish": [{ "subject": "seen.x" }] });
        for payer in 0..16 {
            assert_eq!(ring.respond("w1", &format!("payer-{payer}"), &effects.to_string()).await.status, 200);
        }

        eventually(Duration::from_secs(30), "all sends and messages have arrived", || async {
            let counts = (ring.state("w1", "bob").await, ring.billing.stored_count("SEEN").await);
            (counts == (json!(16), 16)).then_some(()).ok_or(format!("{counts:?}"))
        })
        .await;

        let overview = get(ring.node("w1"), "/v1/overview").await.json();
        let in_sync = overview["partitions"].as_array().unwrap().iter().map(|partition| &partition["in_sync"]);
        assert!(in_sync.map(Value::to_string).all(|names| !names.contains("w3")), "{overview}");
        assert_eq!(get(ring.node("w3"), "/ready").await.status, 200, "the node still routes calls");

        set_disk_full(ring.node("w3"), false);
        ring.settled().await;
    }
}
