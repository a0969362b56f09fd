//! TLS certificate verification for PostgreSQL, modelled on libpq. With `sslmode=verify-full` or `sslrootcert` (a file
//! or `system`), the certificate chain and host name are verified. Otherwise any certificate is accepted.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::host::pem;

pub(super) enum TlsVerification {
    Unverified,
    /// The CA certificates in this file, or the system's if `None`.
    Authorities(Option<String>),
}

impl TlsVerification {
    /// Extracts the TLS parameters that the client library does not support. Returns the rewritten URL and the
    /// verification mode.
    pub(super) fn extract_from(url: &str) -> Result<(String, Self), String> {
        let Some((base, parameters)) = url.split_once('?') else { return Ok((url.to_owned(), Self::Unverified)) };
        let (mut retained, mut mode, mut authorities) = (Vec::new(), "", None);
        for parameter in parameters.split('&') {
            match parameter.split_once('=') {
                Some(("sslmode", value)) => mode = value,
                Some(("sslrootcert", file)) => {
                    let file = percent_encoding::percent_decode_str(file).decode_utf8_lossy().into_owned();
                    authorities = Some(Self::Authorities(Some(file).filter(|file| file != "system")));
                }
                _ => retained.push(parameter.to_owned()),
            }
        }
        let (client_mode, verification) = match (mode, authorities) {
            ("verify-ca", _) => return Err("sslmode=verify-ca is not supported; use verify-full".to_owned()),
            (_, Some(authorities)) => ("require", authorities),
            ("verify-full", None) => ("require", Self::Authorities(None)),
            (mode, None) => (mode, Self::Unverified),
        };
        if !client_mode.is_empty() {
            retained.push(format!("sslmode={client_mode}"));
        }
        Ok((format!("{base}?{}", retained.join("&")), verification))
    }

    pub(super) fn config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        Ok(match self {
            Self::Unverified => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(NoCertVerifier(provider)))
                .with_no_client_auth(),
            Self::Authorities(file) => {
                let mut roots = RootCertStore::empty();
                match file {
                    Some(file) => {
                        let trusted = pem::certificates(file.as_ref())?;
                        roots.add_parsable_certificates(trusted);
                    }
                    None => {
                        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                    }
                }
                builder.with_root_certificates(roots).with_no_client_auth()
            }
        })
    }
}

/// Accepts any certificate: the connection is encrypted, but the server is not authenticated.
#[derive(Debug)]
struct NoCertVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for NoCertVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn sslrootcert_system_requires_tls_and_verifies_in_every_mode() {
        for mode in ["", "&sslmode=disable", "&sslmode=prefer", "&sslmode=require", "&sslmode=verify-full"] {
            let url = format!("postgres://db/shop?sslrootcert=system{mode}");
            let (url, verification) = TlsVerification::extract_from(&url).unwrap();
            assert!(matches!(verification, TlsVerification::Authorities(None)), "{mode}");
            assert_eq!(url, "postgres://db/shop?sslmode=require");
        }
    }
}
