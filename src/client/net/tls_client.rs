//! TLS for outgoing HTTP.
//!
//! `openssl req -x509` marks its self-signed certificate as a CA, and webpki rejects a CA certificate that a server
//! presents as its own. curl and boto3 accept such a certificate if it is exactly the one that they were told to trust,
//! and this module does the same. ureq does not accept a custom verifier, so the module also has its own connector.

use std::io::{Read, Write};
use std::sync::Arc;

use hamster_node::tls::{certificates, provider};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore,
    SignatureScheme, StreamOwned,
};
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout,
    TcpConnector, Transport, TransportAdapter,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::resolver::CachingResolver;

/// Returns a client. `ca` has the trusted certificates as PEM, or is empty to trust the system's certificates.
///
/// # Errors
/// Fails if `ca` is not empty and has no valid certificate.
pub fn agent(settings: ureq::config::Config, ca: &str) -> Result<ureq::Agent, String> {
    let connector =
        ().chain(ConnectProxyConnector::default())
            .chain(TcpConnector::default())
            .chain(TlsConnector(config(ca)?));
    Ok(ureq::Agent::with_parts(
        settings,
        connector,
        CachingResolver::default(),
    ))
}

/// Returns the TLS settings that an [`agent`] uses, for clients of other protocols.
///
/// # Errors
/// Fails if `ca` is not empty and has no valid certificate.
pub fn config(ca: &str) -> Result<Arc<ClientConfig>, String> {
    let tls = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("cannot set up TLS: {error}"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(ca)?))
        .with_no_client_auth();
    Ok(Arc::new(tls))
}

/// Accepts a chain that ends at a trusted certificate. It also accepts a server certificate that is itself one of the
/// certificates given by the operator.
#[derive(Debug)]
struct Verifier {
    /// `None` if the system has no certificates, which matters only for HTTPS.
    chains: Option<Arc<WebPkiServerVerifier>>,
    given: Vec<CertificateDer<'static>>,
}

impl Verifier {
    fn new(ca: &str) -> Result<Verifier, String> {
        let mut roots = RootCertStore::empty();
        let mut given = Vec::new();
        if ca.is_empty() {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        } else {
            given = certificates(ca.as_bytes())
                .map_err(|error| format!("the CA certificates are not valid: {error}"))?;
            roots.add_parsable_certificates(given.iter().cloned());
        }

        let chains = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider());
        Ok(Verifier {
            chains: chains.build().ok(),
            given,
        })
    }

    fn chains(&self) -> Result<&WebPkiServerVerifier, rustls::Error> {
        Ok(self
            .chains
            .as_deref()
            .ok_or(CertificateError::UnknownIssuer)?)
    }
}

/// Checks the name and the validity period of a certificate that the operator trusts directly.
fn check_trusted(
    der: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let (_, certificate) =
        x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;

    let now_s = now.as_secs() as i64;
    if now_s < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now_s > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }

    if has_only_common_name(&certificate, name) {
        return Ok(());
    }
    // An X.509 version 1 certificate cannot have alternative names.
    if certificate.version() == X509Version::V1 {
        return Err(CertificateError::NotValidForName.into());
    }
    rustls::client::verify_server_name(&ParsedCertificate::try_from(der)?, name)
}

/// Whether a certificate has this common name and no alternative names. Alternative names would override the common
/// name (RFC 6125, 6.4.4).
fn has_only_common_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
    let mut common_names = certificate.subject().iter_common_name();
    matches!(certificate.subject_alternative_name(), Ok(None))
        && common_names.any(|common| {
            common
                .as_str()
                .is_ok_and(|text| text.eq_ignore_ascii_case(&name.to_str()))
        })
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.given.iter().any(|given| given == end_entity) {
            check_trusted(end_entity, name, now)?;
            return Ok(ServerCertVerified::assertion());
        }

        self.chains()?
            .verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains()?
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if !self.given.iter().any(|given| given == certificate) {
            return self
                .chains()?
                .verify_tls13_signature(message, certificate, signature);
        }

        // webpki cannot parse an X.509 version 1 certificate, so pass it only the public key.
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate)
            .map_err(|_| CertificateError::BadEncoding)?;
        rustls::crypto::verify_tls13_signature_with_raw_key(
            message,
            &certificate.public_key().raw.into(),
            signature,
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Performs the TLS handshake on the connections to https URLs.
#[derive(Debug)]
struct TlsConnector(Arc<ClientConfig>);

impl<Plain: Transport> Connector<Plain> for TlsConnector {
    type Out = Either<Plain, TlsTransport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        plain: Option<Plain>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let plain = plain.ok_or(ureq::Error::ConnectionFailed)?;
        if !details.needs_tls() {
            return Ok(Some(Either::A(plain)));
        }

        let host = details
            .uri
            .host()
            .unwrap_or_default()
            .trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| ureq::Error::Tls("the host is not a valid name"))?;
        let session = ClientConnection::new(self.0.clone(), name).map_err(std::io::Error::other)?;

        let socket = TransportAdapter::new(plain.boxed(), details.current_time.clone());
        let mut stream = StreamOwned::new(session, socket);
        stream.sock.set_timeout(details.timeout);
        stream.conn.complete_io(&mut stream.sock)?;

        let config = details.config;
        let buffers = LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size());
        Ok(Some(Either::B(TlsTransport { stream, buffers })))
    }
}

struct TlsTransport {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl std::fmt::Debug for TlsTransport {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("TlsTransport").finish_non_exhaustive()
    }
}

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, length: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        Ok(self.stream.write_all(&self.buffers.output()[..length])?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        let length = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(length);
        Ok(length > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};

    use super::*;

    const YEAR_S: u64 = 365 * 86_400;

    /// Returns a certificate for the common name `store` that is valid from 1980 to 1990.
    fn self_signed(alternative_names: &[&str]) -> rcgen::Certificate {
        let names: Vec<String> = alternative_names
            .iter()
            .map(|name| name.to_string())
            .collect();
        let mut parameters = CertificateParams::new(names).unwrap();
        parameters
            .distinguished_name
            .push(DnType::CommonName, "store");
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.not_before = date_time_ymd(1980, 1, 1);
        parameters.not_after = date_time_ymd(1990, 1, 1);
        parameters
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
    }

    fn accepts(
        trusted: &rcgen::Certificate,
        shown: &rcgen::Certificate,
        name: &str,
        year: u64,
    ) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * YEAR_S));
        let verifier = Verifier::new(&trusted.pem()).unwrap();
        verifier
            .verify_server_cert(shown.der(), &[], &name.try_into().unwrap(), &[], now)
            .is_ok()
    }

    #[test]
    fn a_given_certificate_is_accepted_only_for_its_names_and_its_time() {
        let given = self_signed(&["192.0.2.1"]);
        assert!(accepts(&given, &given, "192.0.2.1", 1985));
        assert!(!accepts(&given, &given, "192.0.2.2", 1985));
        assert!(!accepts(&given, &given, "store", 1985));
        assert!(!accepts(&given, &given, "192.0.2.1", 1975));
        assert!(!accepts(&given, &given, "192.0.2.1", 1995));
        assert!(!accepts(
            &given,
            &self_signed(&["192.0.2.1"]),
            "192.0.2.1",
            1985
        ));
        let plain = self_signed(&[]);
        assert!(accepts(&plain, &plain, "store", 1985));
        assert!(!accepts(&plain, &plain, "other", 1985));
    }
}
