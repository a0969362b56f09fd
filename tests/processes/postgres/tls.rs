//! The certificates and TLS modes that `psql` accepts, and those that it rejects.

use nats_ring::sql::{CheckError, Database};
use rcgen::{ExtendedKeyUsagePurpose, GeneralSubtree, NameConstraints};

use super::assert_wrong;
use crate::common::identity::{Authority, Identity, named};
use crate::common::postgres::PostgresServer;

const HOST: &str = "db.example";

fn serve(server: &mut PostgresServer, identity: &Identity, settings: &str) {
    server.stop();
    server.install("server.crt", &std::fs::read_to_string(&identity.certificate).unwrap());
    server.install("server.key", &std::fs::read_to_string(&identity.key).unwrap());
    server.install("postgresql.auto.conf", &format!("ssl = on\n{settings}\n"));
    server.start_again();
}

/// Connects to the server under the name `host`, and returns whether the connection is encrypted.
async fn is_encrypted(server: &PostgresServer, host: &str, parameters: &str) -> Result<bool, CheckError> {
    let url = format!("postgres://postgres@{host}:{}/postgres?hostaddr=127.0.0.1&{parameters}", server.port());
    let database = Database::at(&url, 1).unwrap();
    database.check_notify().await?;

    Ok(database.first_column("select ssl from pg_stat_ssl where pid = pg_backend_pid()").await.unwrap() == ["t"])
}

async fn verify_full(server: &PostgresServer, host: &str, authority: &Authority) -> Result<(), CheckError> {
    let parameters = format!("sslmode=verify-full&sslrootcert={}", authority.file.display());
    is_encrypted(server, host, &parameters).await.map(|is_encrypted| assert!(is_encrypted))
}

#[tokio::test]
async fn version_1_certificates_work_in_every_mode_and_are_still_verified() {
    let mut server = PostgresServer::start();
    let authority = Authority::new("ours");
    let impostor = Authority::new("ours");
    let identity = authority.issue_version_1(HOST);

    for version in ["TLSv1.2", "TLSv1.3"] {
        serve(&mut server, &identity, &format!("ssl_max_protocol_version = '{version}'"));

        for mode in ["", "sslmode=allow", "sslmode=prefer", "sslmode=require"] {
            assert_eq!(is_encrypted(&server, HOST, mode).await, Ok(true), "{version} {mode}");
        }

        verify_full(&server, HOST, &authority).await.unwrap();
        assert_wrong(verify_full(&server, "other.example", &authority).await, "NotValidForName");
        assert_wrong(verify_full(&server, HOST, &impostor).await, "version 1");
    }

    let mut params = named("expired", &[]);
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = Authority::with(params);
    serve(&mut server, &expired.issue_version_1(HOST), "");
    assert_wrong(verify_full(&server, HOST, &expired).await, "version 1");

    server.install("ca.crt", &std::fs::read_to_string(&authority.file).unwrap());
    server.install("pg_hba.conf", "host all postgres all trust\nhostssl all app all cert\n");
    server.query("create role app login");
    serve(&mut server, &identity, "ssl_ca_file = 'ca.crt'");

    let Identity { certificate, key } = authority.issue_version_1("app");
    let login = format!("user=app&sslcert={}&sslkey={}", certificate.display(), key.display());
    assert_eq!(is_encrypted(&server, HOST, &login).await, Ok(true));
}

#[tokio::test]
async fn a_ca_certificate_can_be_its_own_server_within_its_name_validity_and_purpose() {
    let mut server = PostgresServer::start();
    let own = Authority::with(named(HOST, &[]));
    serve(&mut server, &own.identity(), "");

    verify_full(&server, HOST, &own).await.unwrap();
    assert_wrong(verify_full(&server, "other.example", &own).await, "not valid for name");
    assert_wrong(verify_full(&server, HOST, &Authority::new(HOST)).await, "marked as a CA");

    let mut expired = named(HOST, &[HOST]);
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let mut for_clients = named(HOST, &[HOST]);
    for_clients.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

    for (params, reason) in [(expired, "expired"), (for_clients, "Purpose")] {
        let own = Authority::with(params);
        serve(&mut server, &own.identity(), "");
        assert_wrong(verify_full(&server, HOST, &own).await, reason);
    }
}

#[tokio::test]
async fn a_common_name_counts_unless_an_alternative_name_or_a_constraint_excludes_it() {
    let mut server = PostgresServer::start();
    let authority = Authority::new("ours");

    serve(&mut server, &authority.issue_with(HOST, &named(HOST, &["127.0.0.1"])), "");
    verify_full(&server, HOST, &authority).await.unwrap();

    serve(&mut server, &authority.issue_with(HOST, &named(HOST, &["other.example"])), "");
    assert_wrong(verify_full(&server, HOST, &authority).await, "not valid for name");

    let mut params = named("constrained", &[]);
    let permitted_subtrees = vec![GeneralSubtree::DnsName("other.example".to_owned())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    let constrained = Authority::with(params);

    serve(&mut server, &constrained.issue_with(HOST, &named(HOST, &[])), "");
    assert_wrong(verify_full(&server, HOST, &constrained).await, "not valid for name");
}

#[tokio::test]
async fn only_prefer_and_allow_fall_back_to_plain_text() {
    let mut server = PostgresServer::start();
    let authority = Authority::new("ours");
    let identity = authority.issue(HOST);

    // First the login is denied with TLS. Then the handshake fails, because the client has no such cipher.
    let old_cipher = "ssl_max_protocol_version = 'TLSv1.2'\nssl_ciphers = 'ECDHE-ECDSA-AES128-SHA'";
    for (settings, reason) in [("", "pg_hba.conf"), (old_cipher, "handshake")] {
        server.install("pg_hba.conf", "hostnossl all all all trust\n");
        serve(&mut server, &identity, settings);

        for mode in ["", "sslmode=allow", "sslmode=prefer"] {
            assert_eq!(is_encrypted(&server, HOST, mode).await, Ok(false), "{mode}");
        }

        let with_authority = format!("sslmode=prefer&sslrootcert={}", authority.file.display());
        for mode in ["sslmode=require", &with_authority] {
            assert_wrong(is_encrypted(&server, HOST, mode).await.map(drop), reason);
        }
    }
}

#[tokio::test]
async fn a_new_connection_uses_a_replaced_client_certificate() {
    let mut server = PostgresServer::start();
    let [old, new] = [Authority::new("old"), Authority::new("new")];
    let server_identity = new.issue_version_1(HOST);

    server.install("ca.crt", &std::fs::read_to_string(&new.file).unwrap());
    server.install("pg_hba.conf", "host all postgres all trust\nhostssl all app all cert\n");
    server.query("create role app login");
    serve(&mut server, &server_identity, "ssl_ca_file = 'ca.crt'");

    let Identity { certificate, key } = old.issue_version_1("app");
    let files = format!("sslcert={}&sslkey={}", certificate.display(), key.display());
    let url = format!("postgres://app@127.0.0.1:{}/postgres?sslmode=require&{files}", server.port());
    let database = Database::at(&url, 1).unwrap();
    assert!(database.first_column("select 1").await.is_err());

    let renewed = new.issue_version_1("app");
    std::fs::copy(renewed.certificate, certificate).unwrap();
    std::fs::copy(renewed.key, key).unwrap();
    assert_eq!(database.first_column("select current_user").await.unwrap(), ["app"]);
}

#[tokio::test]
async fn a_certificate_for_another_name_is_rejected_with_the_mode_that_accepts_it() {
    let mut server = PostgresServer::start();
    let authority = Authority::new("ours");
    serve(&mut server, &authority.issue_version_1(HOST), "");

    let with_mode = |mode| format!("sslmode={mode}&sslrootcert={}", authority.file.display());
    let required = is_encrypted(&server, "other.example", &with_mode("require")).await;

    assert_wrong(required.map(drop), "sslmode=verify-ca");
    assert_eq!(is_encrypted(&server, "other.example", &with_mode("verify-ca")).await, Ok(true));
}

#[tokio::test]
async fn a_server_on_another_machine_is_verified_by_default() {
    let mut server = PostgresServer::start();

    // This is not a loopback address, but connections to it stay on this machine.
    let check = async |server: &PostgresServer, parameters: &str| {
        let url = format!("postgres://postgres@{HOST}:{}/postgres?hostaddr=0.0.0.0&{parameters}", server.port());
        Database::at(&url, 1).unwrap().check_notify().await
    };

    assert_wrong(check(&server, "").await, "sslmode=disable");
    check(&server, "sslmode=disable").await.unwrap();

    let authority = Authority::new("ours");
    serve(&mut server, &authority.issue(HOST), "");

    assert_wrong(check(&server, "").await, "sslrootcert=FILE");
    check(&server, &format!("sslrootcert={}", authority.file.display())).await.unwrap();
    check(&server, "sslmode=require").await.unwrap();
}
