//! The TLS configuration of PostgreSQL connections.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::host::pem;

/// How strictly the server's certificate is verified.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TlsVerification {
    Unverified,
    /// The chain, against the CA certificates in this file.
    Chain(String),
    /// The chain and the host name, against the CA certificates in this file, or the system's if `None`.
    ChainAndName(Option<String>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct TlsSettings {
    pub(super) verification: TlsVerification,
    /// The files with the client's certificate and its private key.
    pub(super) identity: Option<(String, String)>,
}

impl TlsSettings {
    /// Reads the files and builds the configuration.
    pub(super) fn config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let any_name = |roots| Arc::new(AnyNameVerifier { provider, roots });

        let builder = match &self.verification {
            TlsVerification::Unverified => builder.dangerous().with_custom_certificate_verifier(any_name(None)),
            TlsVerification::Chain(file) => {
                builder.dangerous().with_custom_certificate_verifier(any_name(Some(authorities(Some(file))?)))
            }
            TlsVerification::ChainAndName(file) => builder.with_root_certificates(authorities(file.as_deref())?),
        };

        let Some((certificate, key)) = &self.identity else { return Ok(builder.with_no_client_auth()) };
        builder
            .with_client_auth_cert(pem::certificates(certificate.as_ref())?, pem::private_key(key.as_ref())?)
            .map_err(|error| format!("cannot use sslcert with sslkey: {error}"))
    }
}

fn authorities(file: Option<&str>) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match file {
        Some(file) => pem::certificates(file.as_ref())?,
        None => rustls_native_certs::load_native_certs().certs,
    });

    Ok(roots)
}

/// Accepts a certificate for any host name. Without `roots` it accepts any certificate: the connection is encrypted,
/// but the server is not authenticated.
#[derive(Debug)]
struct AnyNameVerifier {
    provider: Arc<CryptoProvider>,
    roots: Option<RootCertStore>,
}

impl ServerCertVerifier for AnyNameVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            let certificate = ParsedCertificate::try_from(certificate)?;
            let algorithms = self.provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, algorithms)?;
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
