//! In a cluster, a command waits for an election, but not for a failure that no election ends.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::common::cli::PROGRAM;
use crate::common::nats_server::NatsCluster;

/// Shorter than the 30 s for which a command waits for an election.
const LIMIT: Duration = Duration::from_secs(28);

/// Returns the command's error.
async fn fails_without_waiting_for_an_election(url: &str, arguments: &[&str], code: i32) -> String {
    let mut command = tokio::process::Command::new(PROGRAM);
    command.args(["--nats", url]).args(arguments).kill_on_drop(true);

    let output = tokio::time::timeout(LIMIT, command.output()).await.unwrap().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{error}");

    error
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_read_of_the_journal_is_not_repeated() {
    let cluster = NatsCluster::start_with(
        r#"authorization { users: [{
            user: reader, password: secret, permissions: { publish: { deny: "$JS.API.*.*.journal-cache-platform" } }
        }] }
        no_auth_user: reader"#,
    );
    cluster.connect().await;

    let error = fails_without_waiting_for_an_election(&cluster.url(), &["journal"], 4).await;

    assert!(error.contains("denies this user the subject '$JS.API.STREAM.INFO.journal-"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_domain_is_reported_without_waiting_for_an_election() {
    let mut cluster = NatsCluster::start();
    cluster.connect().await;

    let url = format!("{}?domain=absent", cluster.server(0).url());
    let error = fails_without_waiting_for_an_election(&url, &["status"], 3).await;

    assert!(error.contains("domain"), "{error}");
}
