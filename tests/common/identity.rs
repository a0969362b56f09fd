//! Per-test credentials: a certificate authority with its certificates, and JWTs for NATS operator mode.
//!
//! The JWTs are built by hand because the available crates support neither operators nor JetStream limits. Each has
//! three base64 parts and is signed with its issuer's nkey.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)] // shared by tests: none uses all of it

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use nkeys::KeyPair;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyUsagePurpose, SigningKey};
use serde_json::{Value, json};
use tempfile::TempDir;
use x509_cert::der::asn1::{Any, BitString};
use x509_cert::der::{Decode, Encode, Tag, Tagged};

/// A private certificate authority. Its files are deleted on drop.
pub struct Authority {
    folder: TempDir,
    /// Path of the CA certificate.
    pub file: PathBuf,
    issuer: Issuer<'static, rcgen::KeyPair>,
}

/// A certificate and its key, as files.
pub struct Identity {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The contents of a certificate.
pub fn named(common_name: &str, alternative_names: &[&str]) -> CertificateParams {
    let alternative_names: Vec<String> = alternative_names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(alternative_names).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

impl Authority {
    pub fn new(name: &str) -> Self {
        Self::with(named(name, &[]))
    }

    /// A self-signed certificate that is marked as a CA, as `openssl req -x509` makes it.
    pub fn with(mut params: CertificateParams) -> Self {
        let folder = tempfile::tempdir().unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];

        let key = rcgen::KeyPair::generate().unwrap();
        let file = folder.path().join("ca.pem");
        std::fs::write(&file, params.self_signed(&key).unwrap().pem()).unwrap();

        Self { folder, file, issuer: Issuer::new(params, key) }
    }

    /// The authority's own certificate and key.
    pub fn identity(&self) -> Identity {
        let key = self.folder.path().join("ca.key");
        std::fs::write(&key, self.issuer.key().serialize_pem()).unwrap();

        Identity { certificate: self.file.clone(), key }
    }

    /// Issues a certificate for this host name or address.
    pub fn issue(&self, host: &str) -> Identity {
        self.issue_with(host, &named(host, &[host]))
    }

    /// Issues a certificate of X.509 version 1, as `openssl x509 -req` of OpenSSL 3.0 does.
    pub fn issue_version_1(&self, common_name: &str) -> Identity {
        let identity = self.issue_with(common_name, &named(common_name, &[]));

        // The version and the extensions are the fields with context-specific tags.
        self.rewrite(&identity.certificate, |fields| fields.retain(|field| !field.tag().is_context_specific()));
        identity
    }

    /// Gives the authority's own certificate a start date with four digits for the year, which RFC 5280 reserves for
    /// dates from 2050.
    pub fn use_generalized_time(&self) {
        const VALIDITY_FIELD: usize = 4;

        self.rewrite(&self.file, |fields| {
            let mut dates: Vec<Any> = fields[VALIDITY_FIELD].decode_as().unwrap();
            dates[0] = Any::new(Tag::GeneralizedTime, &b"20200101000000Z"[..]).unwrap();
            fields[VALIDITY_FIELD] = Any::encode_from(&dates).unwrap();
        });
    }

    /// Edits the fields of the certificate in a file, and signs it again.
    fn rewrite(&self, file: &Path, edit: impl FnOnce(&mut Vec<Any>)) {
        let pem = std::fs::read_to_string(file).unwrap();
        let base64: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
        let parts = Vec::<Any>::from_der(&STANDARD.decode(base64).unwrap()).unwrap();
        let [content, algorithm, _] = parts.try_into().unwrap();

        let mut fields: Vec<Any> = content.decode_as().unwrap();
        edit(&mut fields);

        let signature = self.issuer.key().sign(&fields.to_der().unwrap()).unwrap();
        let signature = BitString::from_bytes(&signature).unwrap();
        let certificate = vec![Any::encode_from(&fields).unwrap(), algorithm, Any::encode_from(&signature).unwrap()];

        let lines: Vec<String> = certificate.to_der().unwrap().chunks(48).map(|line| STANDARD.encode(line)).collect();
        let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
        std::fs::write(file, pem).unwrap();
    }

    /// Issues a certificate with these contents, in files named after `host`.
    pub fn issue_with(&self, host: &str, params: &CertificateParams) -> Identity {
        let key = rcgen::KeyPair::generate().unwrap();
        let identity = Identity {
            certificate: self.folder.path().join(format!("{host}.pem")),
            key: self.folder.path().join(format!("{host}.key")),
        };

        std::fs::write(&identity.certificate, params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        std::fs::write(&identity.key, key.serialize_pem()).unwrap();
        identity
    }

    /// A server's `tls` configuration block, with a certificate from this authority and the extra lines in `more`.
    pub fn server_tls(&self, more: &str) -> String {
        let Identity { certificate, key } = self.issue("127.0.0.1");
        format!("tls {{ cert_file: {certificate:?}, key_file: {key:?}, ca_file: {:?}\n{more} }}", self.file)
    }
}

/// A server's configuration in operator mode, with one account that has JetStream.
pub struct Operator {
    account: KeyPair,
    pub server_lines: String,
}

impl Operator {
    pub fn new() -> Self {
        let operator = KeyPair::new_operator();
        let account = KeyPair::new_account();
        let system = KeyPair::new_account();
        let token =
            |subject: &KeyPair, name: &str, nats: Value| signed(&operator, &subject.public_key(), name, 0, nats);
        let limits = json!({"subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true,
            "conn": -1, "leaf": -1, "mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1});
        let no_jetstream = json!({"subs": -1, "data": -1, "payload": -1, "conn": -1, "leaf": -1});
        let operator_token = token(&operator, "operator", json!({"type": "operator", "version": 2}));
        let account_token = token(&account, "ring", json!({"type": "account", "version": 2, "limits": limits}));
        let system_token = token(&system, "SYS", json!({"type": "account", "version": 2, "limits": no_jetstream}));

        let server_lines = format!(
            "operator: {operator_token}\nsystem_account: {system}\nresolver: MEMORY\nresolver_preload: {{\n\
             {account}: {account_token}\n{system}: {system_token}\n}}\n",
            account = account.public_key(),
            system = system.public_key(),
        );

        Self { account, server_lines }
    }

    /// Writes the `.creds` file of a new user of the account.
    pub fn creds(&self, file: &Path) {
        self.creds_until(file, 0);
    }

    /// Like `creds`, with a JWT that expires at this Unix time, or never if that is 0.
    pub fn creds_until(&self, file: &Path, expiry: u64) {
        let user = KeyPair::new_user();
        let nats = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1, "pub": {}, "sub": {}});
        let token = signed(&self.account, &user.public_key(), "node", expiry, nats);
        let seed = user.seed().unwrap();

        let text = format!(
            "-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        );

        std::fs::write(file, text).unwrap();
    }
}

fn signed(issuer: &KeyPair, subject: &str, name: &str, expiry: u64, nats: Value) -> String {
    let part = |json: Value| URL_SAFE_NO_PAD.encode(json.to_string());
    let claims = json!({"jti": name, "iat": 1, "exp": expiry, "iss": issuer.public_key(), "name": name, "sub": subject,
        "nats": nats});
    let text = format!("{}.{}", part(json!({"typ": "JWT", "alg": "ed25519-nkey"})), part(claims));
    let signature = URL_SAFE_NO_PAD.encode(issuer.sign(text.as_bytes()).unwrap());

    format!("{text}.{signature}")
}
