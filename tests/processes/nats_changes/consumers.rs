//! Limits on the consumers of the ring's streams.

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Config;
use async_nats::jetstream::{self, Context};

use super::*;

const BUCKET: &str = "KV_ring-cache-platform";
const JOURNAL: &str = "journal-cache-platform";

/// A server whose default allows fewer consumers than one node needs. `user` holds more settings of the only user.
fn server_with_low_default(folder: &TempDir, jetstream: &str, user: &str) -> NatsServer {
    server(&format!(
        "jetstream {{ store_dir: {:?}, limits {{ default_max_consumers: 2 }} }}\n\
         accounts {{ ring {{ jetstream: {jetstream}, users: [{{ user: ring, password: ring, {user} }}] }} }}\n\
         no_auth_user: ring\n",
        folder.path()
    ))
}

async fn context(server: &NatsServer) -> Context {
    jetstream::new(async_nats::connect(server.url()).await.unwrap())
}

/// Creates the streams without a limit, as earlier releases do.
async fn create_old_streams(jetstream: &Context) {
    let bucket = jetstream::kv::Config { bucket: "ring-cache-platform".to_owned(), ..Default::default() };
    jetstream.create_key_value(bucket).await.unwrap();

    let subjects = vec!["cache-platform.journal.>".to_owned()];
    jetstream.create_stream(Config { name: JOURNAL.to_owned(), subjects, ..Config::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_default_limits_neither_new_nor_existing_streams() {
    for (limits, has_old_streams) in
        [("enabled", false), ("enabled", true), ("{ max_consumers: 50 }", false), ("{ max_consumers: 50 }", true)]
    {
        let folder = tempfile::tempdir().unwrap();
        let user = if has_old_streams { "" } else { "permissions: { publish: { deny: '$JS.API.STREAM.UPDATE.*' } }" };
        let server = server_with_low_default(&folder, limits, user);
        let jetstream = context(&server).await;
        if has_old_streams {
            create_old_streams(&jetstream).await;
        }

        let node = node("node-1", &server.url(), &["--journal", "1h"]);
        wait_replicated(&[&node], 1).await;

        for stream in [BUCKET, JOURNAL].repeat(3) {
            eventually(LIMIT, stream, || jetstream.create_consumer_on_stream(pull::Config::default(), stream)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_and_a_command_name_a_limit_that_cannot_be_lifted() {
    let folder = tempfile::tempdir().unwrap();
    let server =
        server_with_low_default(&folder, "enabled", "permissions: { publish: { deny: '$JS.API.STREAM.UPDATE.*' } }");
    let jetstream = context(&server).await;
    create_old_streams(&jetstream).await;

    for name in ["one", "two"] {
        let config = pull::Config { durable_name: Some(name.to_owned()), ..pull::Config::default() };
        jetstream.create_consumer_on_stream(config, BUCKET).await.unwrap();
    }

    let node = node("node-1", &server.url(), &[]);
    node.wait_log("$JS.API.STREAM.UPDATE.KV_ring-cache-platform, or run", LIMIT).await;
    node.wait_log("default_max_consumers", LIMIT).await;

    let (code, output) = run(&server.url(), &["status"]).await;
    assert!(code == Some(3) && output.contains("default_max_consumers"), "{code:?}: {output}");
}
