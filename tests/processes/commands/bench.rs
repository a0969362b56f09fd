//! `bench`: every transport can be measured, a fixed rate is honoured, and the benchmark's entries expire.

use super::fixture::{Run, cli_json, run_cli, start_cluster};
use crate::common::cluster::Cluster;

/// Runs a benchmark that must succeed. Its stderr has the build notice in an unoptimised build, and nothing else.
async fn bench(cluster: &Cluster, flags: &[&str]) -> Run {
    let mut run = run_cli(cluster, &[&["bench"], flags].concat()).await;
    let notice = std::mem::take(&mut run.err);
    assert_eq!(notice.lines().count(), usize::from(cfg!(debug_assertions)), "{notice} {run:?}");

    for part in ["unoptimised build", "cargo install --locked --path .", "cargo build --release"] {
        assert_eq!(notice.contains(part), cfg!(debug_assertions), "{notice}");
    }

    assert!(run.code == Some(0) && !run.out.contains("unoptimised"), "{run:?}");
    run
}

#[tokio::test]
async fn bench_measures_each_transport_and_honours_a_fixed_rate() {
    let cluster = start_cluster().await;
    for way in ["library", "nats", "http"] {
        let measured = cli_json(
            &cluster,
            &["bench", "--by", way, "--duration", "1s", "--keys", "200", "--writes", "50", "--consistency", "quorum"],
        )
        .await;

        let count = |of: &str| measured[of]["count"].as_u64().unwrap_or_default();
        assert!(count("reads") > 50 && count("writes") > 50, "{way}: {measured}");
        assert!(measured["errors"].as_object().unwrap().is_empty() && measured["not_found"] == 0, "{way}: {measured}");
    }
    let measured = cli_json(
        &cluster,
        &["bench", "--rate", "100", "--duration", "2s", "--keys", "10", "--zipf", "1.1", "--writes", "0"],
    )
    .await;
    assert!(measured["reads"]["count"] == 200 && measured["writes"].is_null(), "each on time, and no more: {measured}");

    let told = bench(&cluster, &["--duration", "500ms", "--keys", "10"]).await;
    told.assert_says(&["requests/s", "reads", "writes", "p99.9"]);
    let key = cli_json(&cluster, &["keys", "--prefix", "bench:", "--limit", "1"]).await;
    let entry = cli_json(&cluster, &["inspect", key.as_str().unwrap()]).await;
    assert!(entry["ttl"].as_f64().is_some_and(|seconds| seconds < 310.0), "{entry}");

    bench(&cluster, &["--duration", "300ms", "--keys", "10", "--rate", "9000000"]).await.assert_says(&["of 9000000"]);
    run_cli(&cluster, &["bench", "--duration", "0s"]).await.assert_failed(2, &["above zero"]);
    run_cli(&cluster, &["bench", "--http-at", ":1"]).await.assert_failed(2, &["--by http"]);
    run_cli(&cluster, &["bench", "--zipf", "much"]).await.assert_failed(2, &["0 to 10"]);
    run_cli(&cluster, &["bench", "--platform", "nobody"]).await.assert_failed(12, &["no ring 'nobody'"]);
}
