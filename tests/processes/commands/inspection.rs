//! The output of `status`, `nodes`, `ring`, `plan` and `safe-to-stop` agrees with the nodes' own view.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::{Value, json};

use super::fixture::{cli_json, finish, owners_seen_by, run_cli, start_cluster};
use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;

/// The owner of each partition, according to the first node's `/ring` endpoint.
async fn owners(cluster: &Cluster) -> Vec<String> {
    owners_seen_by(cluster, 0).await.into_iter().flatten().collect()
}

fn texts(list: &Value, field: &str) -> Vec<String> {
    list.as_array().unwrap().iter().map(|one| one[field].as_str().unwrap().to_owned()).collect()
}

fn counts(owners: &[String]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for owner in owners {
        *counts.entry(owner.clone()).or_default() += 1;
    }

    counts
}

#[tokio::test]
async fn inspection_commands_match_the_ring_state() {
    let cluster = start_cluster().await;
    let owners = owners(&cluster).await;
    the_status_is_that_of_a_ring_at_rest(&cluster).await;
    the_nodes_are_those_that_were_started(&cluster, &owners).await;
    the_picture_has_each_owners_letter(&cluster, &owners).await;
    a_node_that_goes_moves_what_it_owns_and_no_more(&cluster, &owners).await;
    a_node_that_comes_gets_its_share(&cluster).await;
    each_node_can_be_stopped(&cluster).await;
    a_reader_that_goes_is_no_failure(&cluster).await;
    assert_eq!(self::owners(&cluster).await, owners, "looking changed something");
}

async fn the_status_is_that_of_a_ring_at_rest(cluster: &Cluster) {
    let status = cli_json(cluster, &["status", "--check", "--observe", "1s"]).await;
    for (field, value) in [
        ("ring", json!("cache-platform")),
        ("healthy", json!(true)),
        ("at_rest", json!(true)),
        ("partitions", json!(64)),
        ("unowned", json!(0)),
        ("orphaned", json!(0)),
        ("moving", json!(0)),
        ("warnings", json!([])),
        (
            "config",
            json!({
                "paused": false, "cordoned": [], "pins": {}, "replicas": 3, "consistency": "eventual", "on_loss": "accept",
            }),
        ),
        ("copies_wanted", json!(3)),
        ("under_replicated", json!(0)),
        ("copying", json!(0)),
    ] {
        assert_eq!(status[field], value, "{field}: {status}");
    }

    assert_eq!(texts(&status["nodes"], "node"), ["a-1", "a-2", "b-1"]);
    let coordinator = status["coordinator"].as_str().unwrap();
    let text = run_cli(cluster, &["status"]).await;

    text.assert_says(&[
        "cache-platform: healthy\n",
        "64 of 64 have a live owner",
        "3 active in zones a, b",
        coordinator,
    ]);
}

async fn the_nodes_are_those_that_were_started(cluster: &Cluster, owners: &[String]) {
    let nodes = cli_json(cluster, &["nodes"]).await;
    let counts = counts(owners);
    let text = run_cli(cluster, &["nodes"]).await;

    for (node, process) in nodes["nodes"].as_array().unwrap().iter().zip(&cluster.nodes) {
        let address = process.address().await.to_string();
        assert_eq!(node["node"], process.name.as_str());
        assert_eq!(node["zone"], process.name[..1]);
        assert_eq!(node["owned"], counts[&process.name]);
        assert_eq!((&node["state"], &node["weight"], &node["http"]), (&json!("active"), &json!(1), &json!(address)));

        let line = text.out.lines().find(|line| line.starts_with(&process.name)).unwrap();
        for part in ["active", &address, &counts[&process.name].to_string()] {
            assert!(line.contains(part), "{part}: {text:?}");
        }
    }

    assert_eq!(Vec::from_iter(text.out.lines().skip(4)), ["", "cache-platform: healthy"], "{}", text.out);
}

/// Letters stand for nodes in the order of the legend.
async fn the_picture_has_each_owners_letter(cluster: &Cluster, owners: &[String]) {
    let document = cli_json(cluster, &["ring"]).await;
    assert_eq!(texts(&document["partitions"], "owner"), owners);
    let letters: BTreeMap<&str, &str> = BTreeMap::from([("a-1", "A"), ("a-2", "B"), ("b-1", "C")]);
    let expected: Vec<&str> = owners.iter().map(|owner| letters[owner.as_str()]).collect();

    let plain = run_cli(cluster, &["ring"]).await;
    plain.assert_says(&["A  a-1  zone a", "C  b-1  zone b"]);
    let cells: Vec<&str> = plain
        .out
        .lines()
        .take_while(|line| !line.is_empty())
        .flat_map(|line| line.split_whitespace().skip(1))
        .collect();
    assert_eq!(cells, expected, "{}", plain.out);
    assert!(!plain.out.contains('\u{1b}'), "a pipe is no terminal: {}", plain.out);

    let coloured = run_cli(cluster, &["ring", "--color", "always"]).await;
    assert_eq!(coloured.out.matches("\u{1b}[30m").count(), 64 + 3, "{}", coloured.out);
    assert!(!run_cli(cluster, &["ring", "--color", "always", "--json"]).await.out.contains('\u{1b}'));
}

async fn a_node_that_goes_moves_what_it_owns_and_no_more(cluster: &Cluster, owners: &[String]) {
    let preview = cli_json(cluster, &["plan", "--without", "b-1"]).await;
    let moves = preview["moves"].as_array().unwrap();
    let moved: Vec<u64> = moves.iter().map(|one| one["partition"].as_u64().unwrap()).collect();
    let owned: Vec<u64> = (0..64).filter(|p| owners[usize::try_from(*p).unwrap()] == "b-1").collect();
    assert_eq!(moved, owned);
    assert!(moves.iter().all(|one| one["from"] == "b-1" && one["to"].as_str().unwrap().starts_with("a-")), "{preview}");

    let text = run_cli(cluster, &["plan", "--without", "b-1"]).await;
    text.assert_says(&[&format!("{} partitions would move", owned.len())]);
}

async fn a_node_that_comes_gets_its_share(cluster: &Cluster) {
    let preview = cli_json(cluster, &["plan", "--with", "c-1:c"]).await;
    assert_eq!(preview["moves"].as_array().unwrap().len(), 16, "{preview}");
    assert!(texts(&preview["moves"], "to").iter().all(|to| to == "c-1"), "{preview}");

    let twice = cli_json(cluster, &["plan", "--with", "c-1", "--weight", "2"]).await;

    // Weight 2 out of a total of 5 gets 25 or 26 of the 64 partitions.
    assert!((25..=26).contains(&twice["moves"].as_array().unwrap().len()), "{twice}");
    run_cli(cluster, &["plan", "--with", "a-1:a"]).await.assert_failed(2, &["'a-1'", "already"]);
    run_cli(cluster, &["plan", "--without", "z-9"]).await.assert_failed(10, &["'z-9'", "a-1, a-2, b-1"]);
}

async fn each_node_can_be_stopped(cluster: &Cluster) {
    for node in ["a-1", "a-2", "b-1"] {
        let safety = cli_json(cluster, &["safe-to-stop", node]).await;
        assert_eq!(safety, json!({ "node": node, "safe": true, "reasons": [] }));
    }

    run_cli(cluster, &["safe-to-stop", "a-1"]).await.assert_says(&["a-1 can be stopped"]);
    run_cli(cluster, &["safe-to-stop", "z-9"]).await.assert_failed(10, &["'z-9'"]);
}

async fn a_reader_that_goes_is_no_failure(cluster: &Cluster) {
    for command in ["ring", "status --json", "nodes", "completion bash"] {
        // `true` closes the pipe long before the command writes its output.
        let line = format!("\"$PROGRAM\" {command} | true; echo \"${{PIPESTATUS[0]}}\"");
        let mut shell = Command::new("bash");
        shell.args(["-c", &line]).env("PROGRAM", PROGRAM);
        shell.env("NATS_RING_NATS", cluster.server.url()).env_remove("RUST_LOG");

        let run = finish(shell, "").await;
        assert_eq!((run.out.as_str(), run.err.as_str()), ("0\n", ""), "{command}");
    }
}
