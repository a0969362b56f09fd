//! Encryption: what is asked for, whether its files can be used, and which failures are its own.
//!
//! In: paths from flags, environment and files. Out: the client's own options, or a [`ConnectError`] naming the file.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_nats::rustls::{self, ClientConfig, RootCertStore};

use super::ConnectError;
use crate::pem;

/// What a PEM file of certificates holds.
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";
/// How the first line of a private key in PEM ends, whatever its kind.
const PRIVATE_KEY: &str = "PRIVATE KEY-----";

/// Encryption beyond what the servers' URLs (`tls://`) ask for. Any of it demands encryption.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    /// Refuse a server that does not encrypt.
    pub required: bool,
    /// Encrypt before the server's first word: for servers with `handshake_first`.
    pub first: bool,
    /// Trust the authorities of this file in place of the system's.
    pub ca_file: Option<PathBuf>,
    /// Certificate and key of this process.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
}

impl Tls {
    /// Asked for, or implied by what only makes sense encrypted.
    pub(super) fn is_demanded(&self) -> bool {
        self.required || self.first || self.ca_file.is_some() || self.client_certificate.is_some()
    }

    /// The client's options with these. The files are looked at here because the client tells only at the handshake
    /// what is wrong with them, and does not name them.
    pub(super) fn applied_to(
        &self,
        options: async_nats::ConnectOptions,
    ) -> Result<async_nats::ConnectOptions, ConnectError> {
        let mut options = options.require_tls(self.is_demanded());
        if self.first {
            options = options.tls_first();
        }
        if let Some(file) = &self.ca_file {
            check(file, CERTIFICATE, "certificate")?;
            options = options.add_root_certificates(file.clone());
        }
        if let Some((certificate, key)) = &self.client_certificate {
            check(certificate, CERTIFICATE, "certificate")?;
            check(key, PRIVATE_KEY, "private key")?;
            options = options.add_client_certificate(certificate.clone(), key.clone());
        }
        if self.files().any(|file| pem::is_marked(file)) {
            options = options.tls_client_config(self.read_here().map_err(ConnectError::Client)?);
        }
        Ok(options)
    }

    fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let own = self.client_certificate.iter().flat_map(|(certificate, key)| [certificate, key]);
        self.ca_file.iter().chain(own)
    }

    /// The same, from files that the client's own reader does not understand. It would read them again at each connection;
    /// these are read once.
    pub(crate) fn read_here(&self) -> Result<ClientConfig, String> {
        let mut roots = RootCertStore::empty();
        match &self.ca_file {
            Some(file) => roots.add_parsable_certificates(pem::certificates(file)?),
            None => roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
        };
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let builder = builder.with_root_certificates(roots);
        match &self.client_certificate {
            Some((certificate, key)) => builder
                .with_client_auth_cert(pem::certificates(certificate)?, pem::private_key(key)?)
                .map_err(|error| format!("certificate '{}' and its key: {error}", certificate.display())),
            None => Ok(builder.with_no_client_auth()),
        }
    }
}

/// Whether a PEM file can be read and holds what it is given for.
fn check(file: &Path, marker: &str, what: &'static str) -> Result<(), ConnectError> {
    let fail = |reason: String| ConnectError::TlsFile { file: file.display().to_string(), reason };
    let text = std::fs::read(file).map_err(|error| fail(error.to_string()))?;
    if String::from_utf8_lossy(&text).contains(marker) {
        return Ok(());
    }
    Err(fail(format!("the file contains no {what} in PEM format")))
}

/// What the TLS library said, where it was the one to fail. The client calls most of its failures I/O.
pub(super) fn failure(error: &(dyn Error + 'static)) -> Option<String> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some(error.to_string());
        }
        // An I/O error shows what is within it only on demand.
        let within = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        next = match within {
            Some(within) => Some(within as &(dyn Error + 'static)),
            None => error.source(),
        };
    }
    None
}
