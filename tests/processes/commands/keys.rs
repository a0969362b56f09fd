//! The CLI commands that operate on entries: `get`, `set`, `delete`, `owner` and others.

use serde_json::json;

use super::fixture::{cli_command, cli_json, finish, run_cli, start_cluster};
use crate::common::cluster::Cluster;

#[tokio::test]
async fn an_entry_is_set_found_at_its_owner_and_deleted() {
    let cluster = start_cluster().await;
    texts_and_json_come_back_as_they_were(&cluster).await;
    bytes_come_back_as_they_are(&cluster).await;
    stdin_is_a_value(&cluster).await;
    the_owner_is_who_stored_it(&cluster).await;
    an_entry_is_inspected(&cluster).await;
    what_is_not_there_has_a_code_of_its_own(&cluster).await;
    a_ttl_ends_an_entry(&cluster).await;
    numbers_are_added_to(&cluster).await;
    a_value_is_stored_where_there_is_none(&cluster).await;
    entries_are_changed_in_every_way_of_the_table(&cluster).await;
    several_keys_are_asked_for_at_once(&cluster).await;
    keys_are_listed_counted_and_invalidated(&cluster).await;
    destructive_commands_name_the_ring(&cluster).await;
    a_wildcard_is_literal_and_gets_a_hint(&cluster).await;
    json_after_a_comment_or_fence_is_stored_as_text(&cluster).await;
    a_request_may_name_its_consistency(&cluster).await;
    what_the_ring_refuses_is_a_usage_error(&cluster).await;
}

async fn texts_and_json_come_back_as_they_were(cluster: &Cluster) {
    run_cli(cluster, &["set", "user:1", "Alice"]).await.assert_says(&["stored 'user:1'", "version"]);
    let alice = run_cli(cluster, &["get", "user:1"]).await;
    assert_eq!((alice.code, alice.out.as_str()), (Some(0), "Alice\n"));

    for value in ["42", "-5", "12345678901234567890.10", r#"{"b":1,"a":[true,null]}"#, r#""42""#] {
        let set = cli_json(cluster, &["set", "user:2", value]).await;
        assert_eq!(set["success"], true, "{set}");

        let get = run_cli(cluster, &["get", "user:2", "--json"]).await;
        assert!(get.out.contains(&format!(r#""value":{value},"#)), "{value}: {}", get.out);

        let found = &get.documents()[0];
        assert_eq!((&found["found"], &found["node"], &found["version"]), (&json!(true), &set["node"], &set["version"]));
    }
}

/// Stores the value over REST, since the CLI cannot set a custom content type.
async fn bytes_come_back_as_they_are(cluster: &Cluster) {
    let bytes: Vec<u8> = vec![0x89, b'P', 0, 0xff, b'\n', 0xfe];
    let value = futures::stream::once(std::future::ready(Ok::<_, std::io::Error>(bytes.clone())));
    let url = cluster.nodes[0].url("/v1/keys/logo").await;
    let request = hyper::Request::put(url).header("content-type", "image/png");
    let request = request.body(axum::body::Body::from_stream(value)).unwrap();
    let client = hyper_util::client::legacy::Client::builder(hyper_util::rt::TokioExecutor::new()).build_http();
    assert_eq!(client.request(request).await.unwrap().status(), 201);

    let mut command = cli_command(cluster, &["get", "logo"]);
    let got = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert_eq!((got.status.code(), got.stdout), (Some(0), bytes));
    let found = cli_json(cluster, &["get", "logo"]).await;
    assert_eq!((&found["encoding"], &found["value"]), (&json!("base64"), &json!("iVAA/wr+")), "{found}");
}

async fn stdin_is_a_value(cluster: &Cluster) {
    let set = finish(cli_command(cluster, &["set", "piped", "-"]), "two\nlines\n").await;
    assert_eq!(set.code, Some(0), "{set:?}");
    assert_eq!(cli_json(cluster, &["get", "piped"]).await["value"], "two\nlines");

    let typed = finish(cli_command(cluster, &["set", "piped", "-", "--content-type", "image/png"]), "1\n").await;
    assert_eq!(typed.code, Some(0), "{typed:?}");
    assert_eq!(cli_json(cluster, &["get", "piped"]).await["value"], "MQo=");

    let exact = r#"{"b":12345678901234567890.10,"a":1}"#;
    run_cli(cluster, &["mset", "piped", exact]).await.assert_says(&["stored"]);
    run_cli(cluster, &["get", "piped"]).await.assert_says(&[exact]);
}

async fn the_owner_is_who_stored_it(cluster: &Cluster) {
    for number in 0..6 {
        let key = format!("owned:{number}");
        let set = cli_json(cluster, &["set", &key, "1"]).await;
        let owner = cli_json(cluster, &["owner", &key]).await;
        assert_eq!((&owner["key"], &owner["owner"]), (&json!(key), &set["node"]), "{owner}");

        let text = run_cli(cluster, &["owner", &key]).await;
        let replicas: Vec<&str> = owner["in_sync"].as_array().unwrap().iter().map(|r| r.as_str().unwrap()).collect();
        let expected = format!(
            "{} owns partition {} at epoch {}, in sync with {}\n",
            replicas[0],
            owner["partition"],
            owner["epoch"],
            replicas[1..].join(", ")
        );

        assert_eq!((text.out, replicas.len(), &set["node"]), (expected, 3, &json!(replicas[0])));
    }
}

async fn an_entry_is_inspected(cluster: &Cluster) {
    let set = cli_json(cluster, &["set", "looked:at", "[1,2]", "--ttl", "1h"]).await;
    let seen = cli_json(cluster, &["inspect", "looked:at"]).await;
    let owner = cli_json(cluster, &["owner", "looked:at"]).await;
    assert_eq!((&seen["found"], &seen["bytes"]), (&json!(true), &json!(5)), "{seen}");
    assert_eq!((&seen["node"], &seen["version"]), (&set["node"], &set["version"]), "{seen}");
    assert_eq!(seen["partition"], owner["partition"], "{seen}");
    assert_eq!((&seen["replicas"], &seen["in_sync"], &seen["consistency"]), (&json!(3), &json!(3), &json!("eventual")));

    let age = seen["age"].as_f64().unwrap();
    let ttl = seen["ttl"].as_f64().unwrap();
    assert!((0.0..60.0).contains(&age) && (3540.0..=3600.0).contains(&ttl), "{seen}");

    run_cli(cluster, &["inspect", "looked:at"]).await.assert_says(&[
        "node",
        "version",
        "ttl",
        " s\n",
        "application/json",
    ]);
    let missing = run_cli(cluster, &["inspect", "nothing", "--json"]).await;
    missing.assert_failed(10, &["'nothing' not found"]);
    assert_eq!(missing.documents()[0]["found"], false);
}

async fn what_is_not_there_has_a_code_of_its_own(cluster: &Cluster) {
    assert_eq!(cli_json(cluster, &["delete", "user:1"]).await["deleted"], true);
    assert_eq!(cli_json(cluster, &["delete", "user:1"]).await["deleted"], false);

    run_cli(cluster, &["delete", "user:1"]).await.assert_says(&["did not exist"]);
    let missing = run_cli(cluster, &["get", "user:1"]).await;
    missing.assert_failed(10, &["'user:1' not found"]);
    assert_eq!(missing.out, "");

    let missing = run_cli(cluster, &["get", "user:1", "--json"]).await;
    missing.assert_failed(10, &["'user:1'"]);
    assert_eq!(missing.documents()[0]["found"], false);
}

async fn a_ttl_ends_an_entry(cluster: &Cluster) {
    run_cli(cluster, &["set", "brief", "1", "--ttl", "1ms"]).await.assert_says(&["stored"]);
    run_cli(cluster, &["get", "brief"]).await.assert_failed(10, &["'brief'"]);
    run_cli(cluster, &["set", "long", "1", "--ttl", "1h"]).await.assert_says(&["stored"]);
    run_cli(cluster, &["get", "long"]).await.assert_says(&["1\n"]);
}

async fn numbers_are_added_to(cluster: &Cluster) {
    for (arguments, sum) in
        [(&["incr", "n"][..], "1\n"), (&["incr", "n", "41"], "42\n"), (&["incr", "n", "-2"], "40\n")]
    {
        let run = run_cli(cluster, arguments).await;
        assert_eq!((run.code, run.out.as_str()), (Some(0), sum), "{run:?}");
    }

    let sum = cli_json(cluster, &["incr", "n", "2", "--ttl", "1h", "--consistency", "strong"]).await;
    assert_eq!(sum["value"], 42, "{sum}");
    assert!(cli_json(cluster, &["inspect", "n"]).await["ttl"].as_f64().unwrap() > 3000.0);

    run_cli(cluster, &["set", "word", "hello"]).await.assert_says(&["stored"]);
    run_cli(cluster, &["incr", "word"]).await.assert_failed(2, &["needs a number", "hello"]);
    run_cli(cluster, &["incr", "n", "9223372036854775807"]).await.assert_failed(2, &["out of range"]);
    run_cli(cluster, &["incr", "n", "1e3"]).await.assert_failed(2, &["1e3", "such as"]);
    assert_eq!(run_cli(cluster, &["incr", "balance", "-12.50"]).await.out, "-12.5\n");
}

async fn entries_are_changed_in_every_way_of_the_table(cluster: &Cluster) {
    for (arguments, out) in [
        (&["append", "list", "[1]"][..], "stored 'list'"),
        (&["append", "list", "[2]", "--ttl", "10y"], "stored 'list'"),
        (&["get-and-set", "list", r#"{"a":1}"#, "--if-absent"], ""),
        (&["get-and-set", "list", r#"{"a":1}"#], "[1,2]\n"),
        (&["merge", "list", r#"{"b":2}"#], "stored 'list'"),
        (&["get-and-touch", "list", "--ttl", "1h"], "{\"a\":1,\"b\":2}\n"),
        (&["touch", "list", "--ttl", "2h"], "touched 'list' in ring 'cache-platform'\n"),
        (&["expire", "list", "--ttl", "2h"], "touched 'list' in ring 'cache-platform'\n"),
        (&["persist", "list"], "persisted 'list' in ring 'cache-platform'\n"),
        (&["exists", "list"], "'list' exists\n"),
        (&["take", "list"], "{\"a\":1,\"b\":2}\n"),
        (&["get-and-set", "list", "1"], ""),
    ] {
        let run = run_cli(cluster, arguments).await;
        assert!(
            run.out.starts_with(out) && (run.code == Some(0) || arguments.contains(&"--if-absent")),
            "{arguments:?}: {run:?}"
        );
    }

    for arguments in [
        &["take", "nothing"][..],
        &["exists", "nothing"],
        &["touch", "nothing", "--ttl", "1h"],
        &["persist", "nothing"],
    ] {
        run_cli(cluster, arguments).await.assert_failed(10, &["'nothing' not found"]);
    }

    let set = run_cli(cluster, &["set", "k", "[1,]"]).await;
    assert!(set.code == Some(0) && set.err.contains("treating it as text"), "{set:?}");

    run_cli(cluster, &["set", "k", "[1,]", "--value-json"]).await.assert_failed(2, &["not valid JSON", "column 4"]);
    run_cli(cluster, &["set", "k", "1", "--ttl", "5M"]).await.assert_failed(2, &["5m for minutes"]);
}

async fn a_value_is_stored_where_there_is_none(cluster: &Cluster) {
    for value in ["first", "second"] {
        let run = run_cli(cluster, &["get-or-set", "kept", value]).await;
        assert_eq!((run.code, run.out.as_str()), (Some(0), "first\n"), "{run:?}");
    }

    assert_eq!(cli_json(cluster, &["get-or-set", "kept", "third", "--consistency", "quorum"]).await["stored"], false);
    assert_eq!(cli_json(cluster, &["get-or-set", "other", "{}", "--ttl", "1h"]).await["stored"], true);
}

async fn several_keys_are_asked_for_at_once(cluster: &Cluster) {
    run_cli(cluster, &["mset", "many:1", "one", "many:2", "[2]", "--ttl", "1h"])
        .await
        .assert_says(&["'many:1'", "'many:2'"]);
    let got = run_cli(cluster, &["mget", "many:1", "many:2"]).await;
    assert_eq!((got.code, got.out.as_str()), (Some(0), "many:1\tone\nmany:2\t[2]\n"), "{got:?}");

    let got = run_cli(cluster, &["mget", "many:1", "many:3", "--json"]).await;
    got.assert_failed(10, &["'many:3' not found"]);
    assert_eq!((got.documents().len(), &got.documents()[1]["found"]), (2, &json!(false)));

    run_cli(cluster, &["mdelete", "many:1", "many:2", "many:3"])
        .await
        .assert_says(&["deleted 'many:1'", "'many:3' did not exist"]);

    run_cli(cluster, &["mset", "many:1"]).await.assert_failed(2, &["'many:1' has no value"]);
}

async fn keys_are_listed_counted_and_invalidated(cluster: &Cluster) {
    for n in 0..3 {
        let key = format!("page:{n}");
        run_cli(cluster, &["set", &key, "1", "--tag", "pages", "--tag", &format!("n:{n}")])
            .await
            .assert_says(&["stored"]);
    }

    let listed = run_cli(cluster, &["keys", "--prefix", "page:"]).await;
    let mut keys: Vec<&str> = listed.out.lines().collect();
    keys.sort_unstable();
    assert_eq!(keys, ["page:0", "page:1", "page:2"]);
    assert_eq!(run_cli(cluster, &["keys", "--tag", "pages", "--limit", "2"]).await.out.lines().count(), 2);
    assert_eq!(run_cli(cluster, &["count", "--tag", "pages"]).await.out, "3\n");
    assert_eq!(cli_json(cluster, &["inspect", "page:1"]).await["tags"], json!(["pages", "n:1"]));

    run_cli(cluster, &["invalidate", "--tag", "pages", "--dry-run"]).await.assert_says(&["would invalidate 3 keys"]);
    run_cli(cluster, &["invalidate"]).await.assert_failed(2, &["--prefix, --tag or --all"]);
    run_cli(cluster, &["invalidate", "--tag", "n:1"]).await.assert_says(&["invalidated"]);
    assert_eq!(run_cli(cluster, &["count", "--prefix", "page:"]).await.out, "2\n");

    run_cli(cluster, &["get", "page:1"]).await.assert_failed(10, &["not found"]);
}

async fn destructive_commands_name_the_ring(cluster: &Cluster) {
    run_cli(cluster, &["mset", "old:1", "1", "old:2", "2", "old:3", "3"]).await.assert_says(&["stored"]);

    for arguments in [
        &["delete", "old:1"][..],
        &["delete", "old:none"],
        &["evict", "old:2"],
        &["evict", "old:none"],
        &["mdelete", "old:3"],
        &["invalidate", "--all", "--dry-run"],
        &["invalidate", "--prefix", "old:"],
    ] {
        run_cli(cluster, arguments).await.assert_says(&[" ring 'cache-platform'\n"]);
    }
}

async fn a_wildcard_is_literal_and_gets_a_hint(cluster: &Cluster) {
    run_cli(cluster, &["set", "wild:1", "1"]).await.assert_says(&["stored"]);

    for command in [
        &["keys", "--prefix"][..],
        &["count", "--prefix"],
        &["invalidate", "--dry-run", "--prefix"],
        &["watch", "--for", "1ms", "--prefix"],
        &["watch", "--for", "1ms"],
    ] {
        let run = run_cli(cluster, &[command, &["wild:*"]].concat()).await;
        assert_eq!(run.code, Some(0), "{command:?}: {run:?}");
        assert_eq!(run.err.matches("use --prefix 'wild:'").count(), 1, "{command:?}: {run:?}");
        assert!(!run.out.contains("wild:"), "{command:?}: {run:?}");
    }

    // Nodes reject a pattern that was evidently meant to remove entries. Without such entries, the hint remains.
    run_cli(cluster, &["invalidate", "--prefix", "wild:*"]).await.assert_failed(2, &["a prefix is not a pattern"]);
    run_cli(cluster, &["invalidate", "--prefix", "none:*"]).await.assert_failed(0, &["use --prefix 'none:'"]);
    run_cli(cluster, &["exists", "wild:1"]).await.assert_says(&["exists"]);

    // A match shows that the `*` was meant literally, so stderr stays empty.
    run_cli(cluster, &["set", "wild:*", "1"]).await.assert_says(&["stored"]);
    run_cli(cluster, &["keys", "--prefix", "wild:*"]).await.assert_says(&["wild:*\n"]);
    run_cli(cluster, &["count", "--prefix", "wild:*"]).await.assert_says(&["1\n"]);
}

async fn json_after_a_comment_or_fence_is_stored_as_text(cluster: &Cluster) {
    for (command, value) in [("set", "// note\n{}"), ("set", "```json\n{}\n```"), ("mset", "# note\n[1]")] {
        let run = finish(cli_command(cluster, &[command, "pasted", "-"]), value).await;

        assert_eq!(run.code, Some(0), "{value}: {run:?}");
        assert_eq!(cli_json(cluster, &["get", "pasted"]).await["value"], value);
    }
}

async fn a_request_may_name_its_consistency(cluster: &Cluster) {
    for level in ["eventual", "quorum", "strong"] {
        run_cli(cluster, &["set", "levelled", level, "--consistency", level]).await.assert_says(&["stored"]);
        run_cli(cluster, &["get", "levelled", "--consistency", level]).await.assert_says(&[level]);
    }

    run_cli(cluster, &["delete", "levelled", "--consistency", "strong"]).await.assert_says(&["deleted"]);
    run_cli(cluster, &["get", "k", "--consistency", "most"])
        .await
        .assert_failed(2, &["most", "eventual, quorum or strong"]);
}

async fn what_the_ring_refuses_is_a_usage_error(cluster: &Cluster) {
    run_cli(cluster, &["get", ""]).await.assert_failed(2, &["bad_request", "key"]);
    run_cli(cluster, &["set", "k", "1", "--ttl", "11y"]).await.assert_failed(2, &["ttl", "10 years"]);

    let over_max_payload = finish(cli_command(cluster, &["set", "k", "-"]), &"v".repeat(2_000_000)).await;
    over_max_payload.assert_failed(2, &["request not sent", "max_payload", "smaller"]);
    run_cli(cluster, &["set", "k", "1", "--ttl", "0"]).await.assert_failed(2, &["ttl", "above 0"]);
    run_cli(cluster, &["get", &"k".repeat(1025)]).await.assert_failed(2, &["too_large", "1024"]);
}
