//! TLS settings: validates their files, applies them to the client options, and recognises TLS failures.
//!
//! An unusable file yields a [`ConnectError`] that names it.

use std::error::Error;
use std::path::{Path, PathBuf};

use async_nats::rustls;

use super::error::ConnectError;
use crate::host::text_file;

/// Marker of a certificate in a PEM file.
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";
/// End of the PEM header line of any kind of private key.
const PRIVATE_KEY: &str = "PRIVATE KEY-----";

/// TLS settings beyond the `tls://` URL scheme. Setting any field makes TLS mandatory.
///
/// ```
/// use nats_ring::ConnectOptions;
/// use nats_ring::connect::Tls;
///
/// let mut options = ConnectOptions::new(["tls://localhost:4222"]);
/// options.tls = Tls {
///     ca_file: Some("ca.pem".into()),
///     client_certificate: Some(("client.pem".into(), "client-key.pem".into())),
///     ..Tls::default()
/// };
/// ```
#[derive(Debug, Clone, Default)]
pub struct Tls {
    /// Reject a server that does not offer TLS.
    pub required: bool,
    /// Perform the TLS handshake before the server's greeting, for servers with `handshake_first`.
    pub first: bool,
    /// Trust the certificate authorities in this file instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// Client certificate and private key files.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
}

impl Tls {
    /// Whether TLS is required, explicitly or by another setting.
    pub(in crate::connect) fn is_required(&self) -> bool {
        self.required || self.first || self.ca_file.is_some() || self.client_certificate.is_some()
    }

    /// Validates the files, because the client reports problems only at the handshake, and without the file name.
    pub(super) fn check_files(&self) -> Result<(), ConnectError> {
        if let Some(file) = &self.ca_file {
            check_pem_file(file, CERTIFICATE, "certificate")?;
        }

        if let Some((certificate, key)) = &self.client_certificate {
            check_pem_file(certificate, CERTIFICATE, "certificate")?;
            check_pem_file(key, PRIVATE_KEY, "private key")?;
        }

        Ok(())
    }

    pub(super) fn apply_to(&self, options: async_nats::ConnectOptions) -> async_nats::ConnectOptions {
        // Any other TLS option makes the client require TLS, unless it is told otherwise.
        let options = if self.is_required() { options.require_tls(true) } else { options.tls_optional() };

        // `TlsContext` decides which names such an address may use, as it does for raw connections. The client alone
        // would skip the address if its own server was reached by IP address too.
        let mut options = options.verify_discovered_servers_by_ip();

        if self.first {
            options = options.tls_first();
        }

        if let Some(file) = &self.ca_file {
            options = options.add_root_certificates(file.clone());
        }

        if let Some((certificate, key)) = &self.client_certificate {
            options = options.add_client_certificate(certificate.clone(), key.clone());
        }

        options
    }

    pub(super) fn has_files(&self) -> bool {
        self.ca_file.is_some() || self.client_certificate.is_some()
    }
}

/// Checks that a PEM file is readable and contains `marker`.
fn check_pem_file(file: &Path, marker: &str, content_name: &'static str) -> Result<(), ConnectError> {
    let fail = |reason: String| ConnectError::TlsFile { file: text_file::name(file), reason };
    if text_file::read(file).map_err(fail)?.contains(marker) {
        return Ok(());
    }

    Err(fail(format!("the file contains no {content_name} in PEM format")))
}

/// Returns the message of a TLS error in the source chain, if any. The client reports most TLS failures as I/O errors.
pub(in crate::connect) fn tls_failure(error: &(dyn Error + 'static)) -> Option<String> {
    tls_error(error).map(ToString::to_string)
}

/// Whether the server sent something other than TLS during the handshake.
pub(in crate::connect) fn is_plain_text(error: &(dyn Error + 'static)) -> bool {
    matches!(tls_error(error), Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)))
}

fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some(error);
        }

        // `io::Error::source` skips the wrapped error, so use `get_ref`.
        let inner = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        next = match inner {
            Some(inner) => Some(inner as &(dyn Error + 'static)),
            None => error.source(),
        };
    }

    None
}
