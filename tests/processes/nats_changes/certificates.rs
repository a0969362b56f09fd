//! Certificates that the `nats` CLI accepts although rustls alone does not, and the replacement of a CA file.

use super::*;
use crate::common::identity::{Authority, Identity, named};

fn tls(identity: &Identity, more: &str) -> String {
    format!("tls {{ cert_file: {:?}, key_file: {:?}\n{more} }}", identity.certificate, identity.key)
}

async fn connect(server: &NatsServer, authority: &Authority) -> Result<(), String> {
    let mut options = server.connect_options();
    options.tls.ca_file = Some(authority.file.clone());

    nats_ring::connect::Connection::open(&options).await.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_trusts_a_ca_certificate_as_its_own_server_and_logs_in_with_version_1() {
    let own = Authority::with(named("nats", &["127.0.0.1"]));
    let server = server(&tls(&own.identity(), &format!("ca_file: {:?}, verify: true", own.file)));
    let client = own.issue_version_1("node");

    let mut command = NodeProcess::command(selected_program(), "node-1", &server.url());
    command.args(["--lease", "12s", "--partitions", &PARTITIONS.to_string()]);
    command
        .arg("--nats-ca")
        .arg(&own.file)
        .arg("--nats-cert")
        .arg(&client.certificate)
        .arg("--nats-key")
        .arg(&client.key);
    let node = NodeProcess::spawn_command("node-1", command);
    wait_replicated(&[&node], 1).await;

    // Plain requests arrive on the connection that does not use the client library.
    let mut request = tokio::process::Command::new(crate::common::cli::nats_cli());
    request.args(["--no-context", "--server", &server.url(), "--timeout", "60s"]);
    request.arg("--tlsca").arg(&own.file).arg("--tlscert").arg(&client.certificate).arg("--tlskey").arg(&client.key);
    request.args(["request", "--raw", "cache-platform.set", r#"{"key":"k","value":1}"#]);

    let response = request.stdin(std::process::Stdio::null()).output().await.unwrap();
    assert!(String::from_utf8_lossy(&response.stdout).contains(r#""success":true"#), "{response:?}");
    assert!(!node.log().contains("certificate"), "{}", node.log());
}

#[tokio::test]
async fn a_ca_certificate_with_an_unusual_date_encoding_is_verified_as_it_was_signed() {
    let own = Authority::with(named("nats", &["127.0.0.1"]));
    own.use_generalized_time();

    let server = server(&tls(&own.identity(), ""));
    assert_eq!(connect(&server, &own).await, Ok(()));
}

#[tokio::test]
async fn a_ca_certificate_as_its_own_server_needs_its_name_its_validity_and_trust() {
    let mut expired = named("nats", &["127.0.0.1"]);
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);

    for (params, reason) in [
        (named("127.0.0.1", &["other.example"]), "not valid for name"),
        (named("127.0.0.1", &[]), "no subjectAltName"),
        (expired, "expired"),
    ] {
        let own = Authority::with(params);
        let error = connect(&server(&tls(&own.identity(), "")), &own).await.unwrap_err();
        assert!(error.contains(reason), "{error}");
    }

    let [own, impostor] = [(); 2].map(|()| Authority::with(named("nats", &["127.0.0.1"])));
    let error = connect(&server(&tls(&impostor.identity(), "")), &own).await.unwrap_err();
    assert!(error.contains("marked as a CA"), "{error}");
}

#[tokio::test]
async fn tls_files_work_with_a_byte_order_mark_as_utf_16_and_with_crlf() {
    let encodings: [fn(&str) -> Vec<u8>; 4] = [
        |text| format!("\u{feff}{text}").into_bytes(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        |text| text.replace('\n', "\r\n").into_bytes(),
    ];

    let authority = Authority::new("ours");
    let server = server(&authority.server_tls("verify: true"));
    let client = authority.issue("node");

    for encode in encodings {
        let [ca_file, certificate, key] = [&authority.file, &client.certificate, &client.key].map(|file| {
            let saved = file.with_added_extension("saved");
            std::fs::write(&saved, encode(&std::fs::read_to_string(file).unwrap())).unwrap();
            saved
        });

        let mut options = server.connect_options();
        options.tls.ca_file = Some(ca_file);
        options.tls.client_certificate = Some((certificate, key));
        nats_ring::connect::Connection::open(&options).await.unwrap();
    }
}

#[tokio::test]
async fn a_client_reads_the_ca_file_again_when_it_reconnects() {
    let [old, new] = ["old", "new"].map(Authority::new);
    let [old_tls, new_tls] = [&old, &new].map(|authority| tls(&authority.issue("127.0.0.1"), ""));
    let mut server = server(&old_tls);

    let mut options = server.connect_options();
    options.tls.ca_file = Some(old.file.clone());
    let connection = nats_ring::connect::Connection::open(&options).await.unwrap();

    let wait_for_state = async |is_connected: bool| {
        eventually(LIMIT, "the connection's state changes", || async {
            (connection.is_connected() == is_connected).then_some(()).ok_or("not yet")
        })
        .await;
    };

    server.stop();
    wait_for_state(false).await;

    std::fs::copy(&new.file, &old.file).unwrap();
    server.edit_config(&old_tls, &new_tls);
    server.start_again();
    wait_for_state(true).await;
}
