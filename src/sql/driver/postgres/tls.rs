//! The TLS configuration of PostgreSQL connections.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use x509_cert::der::Encode;

use super::host_name;
use crate::host::certificate::{Authorities, crypto_provider, decode, has_signed, read_identity};
use crate::types::{Process, ThreadLimit};

/// How long a new connection waits for the TLS files.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Whether the handshake starts without a negotiation.
    pub(super) is_direct: bool,
}

impl TlsSettings {
    /// Reads the files and builds the configuration.
    pub(super) fn config(&self) -> Result<ClientConfig, String> {
        let mut config = self.config_from_files()?;

        if self.is_direct {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }

        Ok(config)
    }

    pub(super) fn has_files(&self) -> bool {
        let has_authority_file =
            matches!(self.verification, TlsVerification::Chain(_) | TlsVerification::ChainAndName(Some(_)));

        has_authority_file || self.identity.is_some()
    }

    fn config_from_files(&self) -> Result<ClientConfig, String> {
        let authorities = match &self.verification {
            TlsVerification::Unverified => None,
            TlsVerification::Chain(file) => Some(Authorities::read(Some(Path::new(file)))?),
            TlsVerification::ChainAndName(file) => Some(Authorities::read(file.as_deref().map(Path::new))?),
        };

        let provider = crypto_provider();
        let checks_name = matches!(self.verification, TlsVerification::ChainAndName(_));
        let verifier = Verifier { algorithms: provider.signature_verification_algorithms, authorities, checks_name };

        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));

        let Some((certificate, key)) = &self.identity else { return Ok(builder.with_no_client_auth()) };
        let identity = read_identity(certificate.as_ref(), key.as_ref(), &provider);
        let identity = identity.map_err(|error| format!("cannot use sslcert with sslkey: {error}"))?;

        Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
    }
}

/// The configuration for new connections, which follows the files.
pub(super) struct ReloadingTls {
    settings: Arc<TlsSettings>,
    latest: Mutex<MakeRustlsConnect>,
    reader: ThreadLimit,
}

impl ReloadingTls {
    /// Blocks while it reads the files.
    pub(super) fn new(settings: TlsSettings) -> Result<Self, String> {
        let latest = Mutex::new(MakeRustlsConnect::new(settings.config()?));
        Ok(Self { settings: Arc::new(settings), latest, reader: ThreadLimit::new(1) })
    }

    pub(super) fn latest(&self) -> MakeRustlsConnect {
        self.latest.lock().clone()
    }

    /// Reads the files again. Keeps the previous configuration if they are unusable, as they can be during a rotation.
    pub(super) async fn reload(&self) {
        if !self.settings.has_files() {
            return;
        }

        let settings = Arc::clone(&self.settings);
        let process = Process::real();
        let reading = self.reader.run(&process, move || settings.config());
        let config = match tokio::time::timeout(RELOAD_TIMEOUT, reading).await {
            Ok(read) => read.unwrap_or_else(|error| Err(error.to_string())),
            Err(_) => Err("timed out".to_owned()),
        };

        match config {
            Ok(config) => *self.latest.lock() = MakeRustlsConnect::new(config),
            Err(error) => tracing::warn!(%error, "cannot read the database's TLS files; using their previous contents"),
        }
    }
}

/// Verifies a server as libpq does. Without `authorities` it accepts any certificate: the connection is encrypted, but
/// the server is not authenticated.
#[derive(Debug)]
struct Verifier {
    algorithms: WebPkiSupportedAlgorithms,
    authorities: Option<Authorities>,
    checks_name: bool,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(authorities) = &self.authorities {
            authorities.verify(certificate, intermediates, now, self.algorithms.all)?;

            if self.checks_name {
                verify_name(certificate, intermediates, authorities, host)?;
            }
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return verify_tls12_signature(message, certificate, signed, &self.algorithms);
        }

        // For TLS 1.2, rustls has no check that takes only the key.
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = of_scheme.flat_map(|(_, algorithms)| algorithms.iter().copied());
        if !has_signed(&decode(certificate)?, message, signed.signature(), algorithms) {
            return Err(CertificateError::BadSignature.into());
        }

        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn verify_name(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &Authorities,
    host: &ServerName<'_>,
) -> Result<(), Error> {
    let mismatch = match ParsedCertificate::try_from(certificate).map(|parsed| verify_server_name(&parsed, host)) {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(mismatch)) => mismatch,
        Err(_) => CertificateError::NotValidForName.into(),
    };

    // Name constraints were checked only against the names that rustls accepts.
    let decoded = decode(certificate)?;
    if host_name::matches_as_text(&decoded, host) && !authorities.may_constrain_names(&decoded, intermediates) {
        return Ok(());
    }

    Err(mismatch)
}

/// The key in a certificate of any version.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    if let Ok(parsed) = ParsedCertificate::try_from(certificate) {
        return Ok(parsed.subject_public_key_info());
    }

    let key = decode(certificate)?.tbs_certificate().subject_public_key_info().to_der();
    Ok(key.map_err(|_| CertificateError::BadEncoding)?.into())
}
