//! The certificates and keys of a connection, and the check of a server's certificate against them.
//!
//! A cluster advertises its servers by IP address, but their certificates usually have only DNS names. A server at an
//! address that was not configured may therefore present a certificate for any configured DNS name. The client library
//! has a similar rule, but does not reveal the name, which raw connections need too.

use std::sync::Arc;

use async_nats::ServerAddr;
use async_nats::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use async_nats::rustls::client::{ResolvesClientCert, Resumption, verify_server_name};
use async_nats::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use async_nats::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use async_nats::rustls::server::ParsedCertificate;
use async_nats::rustls::sign::CertifiedKey;
use async_nats::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use parking_lot::{Mutex, MutexGuard};

use super::{REREAD_TIMEOUT, Tls};
use crate::host::certificate::{Authorities, read_identity, require_alternative_name};
use crate::types::{Process, ThreadLimit};

/// Verifies servers and supplies the client certificate, from files that can be reloaded.
#[derive(Debug)]
pub(in crate::connect) struct TlsContext {
    settings: Tls,
    /// The hosts of the configured URLs.
    hosts: Vec<ServerName<'static>>,
    provider: Arc<CryptoProvider>,
    /// `None` until TLS is known to be needed.
    loaded: Mutex<Option<Arc<Certificates>>>,
    reader: ThreadLimit,
}

#[derive(Debug)]
struct Certificates {
    authorities: Authorities,
    client: Option<Arc<CertifiedKey>>,
}

impl TlsContext {
    pub(super) fn new(settings: Tls, addresses: &[ServerAddr]) -> Arc<Self> {
        let hosts = addresses.iter().filter_map(|address| address.host().to_owned().try_into().ok()).collect();
        Arc::new(Self {
            settings,
            hosts,
            provider: crate::host::certificate::crypto_provider(),
            loaded: Mutex::default(),
            reader: ThreadLimit::new(1),
        })
    }

    pub(in crate::connect) fn settings(&self) -> &Tls {
        &self.settings
    }

    /// The configured hosts that are DNS names.
    fn dns_names(&self) -> impl Iterator<Item = &ServerName<'static>> {
        self.hosts.iter().filter(|host| matches!(host, ServerName::DnsName(_)))
    }

    /// A configuration that always uses the most recently loaded files.
    pub(in crate::connect) fn client_config(self: &Arc<Self>) -> Result<ClientConfig, String> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::clone(self) as _);
        let mut config = builder.with_client_cert_resolver(Arc::clone(self) as _);

        // A resumed session would keep the certificates of the previous one.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Reads the files, unless TLS is neither required nor in use. On failure, the previous contents stay in use.
    pub(super) async fn load(self: &Arc<Self>) -> Result<(), String> {
        if !self.settings.is_required() && self.loaded().is_none() {
            return Ok(());
        }

        self.read_in_background().await
    }

    /// Reads the files unless they are loaded, so that the handshake with a server that demands TLS does not block.
    pub(in crate::connect) async fn ensure_loaded(self: &Arc<Self>) -> Result<(), String> {
        if self.loaded().is_some() {
            return Ok(());
        }

        self.read_in_background().await
    }

    async fn read_in_background(self: &Arc<Self>) -> Result<(), String> {
        let context = Arc::clone(self);
        let read = self.reader.run(&Process::real(), move || context.read_files().map(drop)).await;
        read.map_err(|error| error.to_string())?
    }

    /// Like `load`, before a further connection. Failures are only logged.
    pub(in crate::connect) async fn reload(self: &Arc<Self>) {
        let loaded = tokio::time::timeout(REREAD_TIMEOUT, self.load()).await;

        if let Err(reason) = loaded.unwrap_or_else(|_| Err("timed out".to_owned())) {
            tracing::warn!(reason, "cannot read the TLS files again; using their previous contents");
        }
    }

    fn loaded(&self) -> MutexGuard<'_, Option<Arc<Certificates>>> {
        self.loaded.lock()
    }

    fn read_files(&self) -> Result<Arc<Certificates>, String> {
        let authorities = Authorities::read(self.settings.ca_file.as_deref())?;
        let client = match &self.settings.client_certificate {
            Some((certificate, key)) => Some(Arc::new(read_identity(certificate, key, &self.provider)?)),
            None => None,
        };

        let certificates = Arc::new(Certificates { authorities, client });
        *self.loaded() = Some(Arc::clone(&certificates));
        Ok(certificates)
    }
}

#[cfg(feature = "otlp-exporter")]
impl Tls {
    /// Reads the files once, and builds a configuration for a protocol other than NATS.
    pub(crate) fn load_client_config(&self) -> Result<ClientConfig, String> {
        let context = TlsContext::new(self.clone(), &[]);
        context.read_files()?;
        context.client_config()
    }
}

impl ServerCertVerifier for TlsContext {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let loaded = self.loaded().clone();

        // Nothing is loaded yet if only the server requires TLS.
        let certificates = loaded.map_or_else(|| self.read_files(), Ok).map_err(Error::General)?;
        let algorithms = self.provider.signature_verification_algorithms.all;

        certificates.authorities.verify(end_entity, intermediates, now, algorithms)?;
        require_alternative_name(end_entity)?;

        let certificate = ParsedCertificate::try_from(end_entity)?;
        let is_discovered_address =
            matches!(server_name, ServerName::IpAddress(_)) && !self.hosts.contains(&server_name.to_owned());
        if !(is_discovered_address && self.dns_names().any(|name| verify_server_name(&certificate, name).is_ok())) {
            verify_server_name(&certificate, server_name)?;
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ResolvesClientCert for TlsContext {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.loaded().as_ref()?.client.clone()
    }

    fn has_certs(&self) -> bool {
        self.settings.client_certificate.is_some()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_discovered_address_may_use_the_certificate_of_a_configured_name() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ca.pem");
        let [ours, other_name, untrusted] = ["nats.example", "other.example", "nats.example"]
            .map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap().cert);

        std::fs::write(&file, ours.pem() + &other_name.pem()).unwrap();
        let addresses = ["tls://nats.example", "tls://192.0.2.1"].map(|url| url.parse().unwrap());
        let context = TlsContext::new(Tls { ca_file: Some(file), ..Tls::default() }, &addresses);
        let accepts = |certificate: &rcgen::Certificate, host: &str| {
            context.verify_server_cert(certificate.der(), &[], &host.try_into().unwrap(), &[], UnixTime::now()).is_ok()
        };

        assert!(accepts(&ours, "nats.example") && accepts(&ours, "192.0.2.2"));
        assert!(!accepts(&ours, "192.0.2.1"), "a configured address needs its own certificate");
        assert!(!accepts(&ours, "other.example"), "so does another name");
        assert!(!accepts(&other_name, "192.0.2.2") && !accepts(&untrusted, "192.0.2.2"));
    }
}
