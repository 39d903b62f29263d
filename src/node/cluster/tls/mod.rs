//! TLS configuration of the cluster port: mutual TLS 1.3 with the cluster's own certificate authority (CA).
//!
//! A certificate names its node by id. A joining node has no certificate yet, and verifies the CA by its fingerprint.

use std::io;
use std::sync::Arc;

use engine::ids::NodeId;
use engine::io::Stream;
use parking_lot::{Mutex, RwLock};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, CipherSuite, ClientConfig, DigitallySignedStruct, RootCertStore,
    ServerConfig, SignatureScheme,
};

use crate::error::{Error, Result};
use crate::identity::{Identity, WITHIN_VALIDITY, fingerprint, invalid_file, public_key};
use crate::tls::{certificates, provider};

/// The ALPN protocol of joining nodes.
const JOIN_ALPN: &[u8] = b"hamster-join";

/// Makes an identity durable. Blocks.
pub type SaveIdentity = Box<dyn Fn(&Identity) -> Result<()> + Send + Sync>;

/// A node's identity and its TLS configurations for the cluster port. New connections use the latest ones.
pub struct ClusterKeys {
    current: RwLock<Configs>,
    save: Mutex<SaveIdentity>,
}

#[derive(Clone)]
struct Configs {
    identity: Arc<Identity>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl Configs {
    fn new(identity: Identity) -> Result<Configs> {
        Ok(Configs {
            server: server(&identity)?,
            client: client(&identity)?,
            identity: Arc::new(identity),
        })
    }
}

impl ClusterKeys {
    /// Builds the TLS configurations from an identity. `save` stores any later change of the identity.
    pub fn new(identity: Identity, save: SaveIdentity) -> Result<Arc<ClusterKeys>> {
        Ok(Arc::new(ClusterKeys {
            current: RwLock::new(Configs::new(identity)?),
            save: Mutex::new(save),
        }))
    }

    fn current(&self) -> Configs {
        self.current.read().clone()
    }

    /// The identity.
    pub fn identity(&self) -> Arc<Identity> {
        self.current().identity
    }

    /// The server side. It rejects certificates of other clusters, but accepts peers without a certificate: check
    /// [`has_certificate`].
    pub fn server(&self) -> Arc<ServerConfig> {
        self.current().server
    }

    /// The client side: see [`client`].
    pub fn client(&self) -> Arc<ClientConfig> {
        self.current().client
    }

    /// Saves a changed identity durably, and only then uses it for new connections. Blocks.
    ///
    /// # Errors
    /// Fails if `change` fails, if the files cannot be written, or if an earlier change is still waiting for the disk.
    pub fn update(&self, change: impl FnOnce(&Identity) -> Result<Identity>) -> Result<()> {
        let save = self.save.try_lock().ok_or_else(|| {
            Error::failed("cannot save the identity: an earlier save is still waiting for the disk")
        })?;

        let configs = Configs::new(change(&self.identity())?)?;
        save(&configs.identity)?;
        *self.current.write() = configs;
        Ok(())
    }
}

/// Builds the server side of [`ClusterKeys::server`].
pub(super) fn server(identity: &Identity) -> Result<Arc<ServerConfig>> {
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots(identity)?), provider())
            .allow_unauthenticated()
            .build()
            .map_err(|error| invalid_file("ca.pem", &error))?;

    let (mut chain, key) = own_certificate(identity)?;
    // A joining node needs the CA certificate to verify the chain.
    chain.extend(ca_certificates(identity)?);
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| invalid_file("node.pem", &error))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| invalid_file("node.pem", &error))?;

    config.alpn_protocols = vec![JOIN_ALPN.to_vec()];
    config.time_provider = Arc::new(FixedTime);
    config.enable_secret_extraction = true;
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds a member's client configuration. Connect with the [`name`] of the intended node.
pub fn client(identity: &Identity) -> Result<Arc<ClientConfig>> {
    let (chain, key) = own_certificate(identity)?;

    let mut provider = CryptoProvider::clone(&provider());
    // The client's order decides the cipher suite. Prefer AES-128, because AES-256 is slower and each byte of a large
    // object passes through TLS several times.
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);

    let mut config = ClientConfig::builder_with_details(Arc::new(provider), Arc::new(FixedTime))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| invalid_file("node.pem", &error))?
        .with_root_certificates(roots(identity)?)
        .with_client_auth_cert(chain, key)
        .map_err(|error| invalid_file("node.pem", &error))?;

    config.enable_secret_extraction = true;
    Ok(Arc::new(config))
}

/// Builds a joining node's client configuration. It trusts only the member with the public key `issuer`, certified by
/// the CA with this fingerprint. The CA alone is not enough, because removed nodes hold its key.
pub fn joining_client(ca_fingerprint: &[u8], issuer: &[u8]) -> io::Result<Arc<ClientConfig>> {
    applicant_client(Some((ca_fingerprint.to_vec(), issuer.to_vec())))
}

/// Builds a client configuration that accepts any certificate, provided that the node holds its private key. The caller
/// must authenticate the public key, as [`super::discovery`] does.
pub(super) fn discovering_client() -> io::Result<Arc<ClientConfig>> {
    applicant_client(None)
}

fn applicant_client(pins: Option<(Vec<u8>, Vec<u8>)>) -> io::Result<Arc<ClientConfig>> {
    let verifier = PinnedVerifier {
        pins,
        provider: provider(),
    };

    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();

    config.enable_secret_extraction = true;
    config.alpn_protocols = vec![JOIN_ALPN.to_vec()];
    Ok(Arc::new(config))
}

/// Returns the server name that a node's certificate is verified against.
pub fn name(node: NodeId) -> io::Result<ServerName<'static>> {
    ServerName::try_from(node.to_string()).map_err(io::Error::other)
}

/// Whether the peer has presented a certificate signed by the cluster's CA.
pub fn has_certificate(stream: &Stream) -> bool {
    stream.peer_certificate().is_some()
}

/// Whether the peer's certificate names `node`.
pub fn is_node(stream: &Stream, node: NodeId) -> bool {
    let Some(certificate) = stream.peer_certificate() else {
        return false;
    };
    let Ok(certificate) = ParsedCertificate::try_from(certificate) else {
        return false;
    };
    name(node).is_ok_and(|name| verify_server_name(&certificate, &name).is_ok())
}

/// Returns the public key in the peer's certificate; empty if the peer has presented no Ed25519 key.
pub fn peer_key(stream: &Stream) -> Vec<u8> {
    stream
        .peer_certificate()
        .and_then(public_key)
        .unwrap_or_default()
}

/// Whether the peer has no certificate and has negotiated the join protocol.
pub fn is_applicant(stream: &Stream) -> bool {
    stream.peer_certificate().is_none() && stream.protocol() == Some(JOIN_ALPN)
}

fn ca_certificates(identity: &Identity) -> Result<Vec<CertificateDer<'static>>> {
    certificates(identity.ca_certificate.as_bytes()).map_err(|error| invalid_file("ca.pem", &error))
}

fn roots(identity: &Identity) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in ca_certificates(identity)? {
        roots
            .add(certificate)
            .map_err(|error| invalid_file("ca.pem", &error))?;
    }
    Ok(roots)
}

fn own_certificate(
    identity: &Identity,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let chain = certificates(identity.node_certificate.as_bytes())
        .map_err(|error| invalid_file("node.pem", &error))?;
    let key = PrivateKeyDer::from_pem_slice(identity.node_key.as_bytes())
        .map_err(|error| invalid_file("node.key", &error))?;
    Ok((chain, key))
}

/// A constant time for certificate validation, so that a wrong clock cannot disconnect a node. The cluster's
/// certificates are not meant to expire.
#[derive(Debug)]
struct FixedTime;

impl rustls::time_provider::TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(WITHIN_VALIDITY)
    }
}

/// Accepts only a certificate from one pinned CA for one pinned key.
#[derive(Debug)]
struct PinnedVerifier {
    /// The fingerprint of the CA certificate, and the public key of the member that issued the token. With `None`, any
    /// certificate is accepted.
    pins: Option<(Vec<u8>, Vec<u8>)>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        node: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        let Some((ca_fingerprint, issuer)) = &self.pins else {
            return Ok(ServerCertVerified::assertion());
        };

        let ca = chain
            .iter()
            .find(|certificate| fingerprint(certificate)[..] == ca_fingerprint[..]);
        let mut roots = RootCertStore::empty();
        roots.add(
            ca.ok_or(CertificateError::UnknownIssuer)?
                .clone()
                .into_owned(),
        )?;

        let algorithms = self.provider.signature_verification_algorithms.all;
        if public_key(node).as_ref() != Some(issuer) {
            return Err(rustls::Error::General(
                "the token was issued by another node".to_owned(),
            ));
        }

        // Ignore the local clock. The member checks it during the join, and reports any skew.
        let node = ParsedCertificate::try_from(node)?;
        verify_server_cert_signed_by_trust_anchor(
            &node,
            &roots,
            chain,
            WITHIN_VALIDITY,
            algorithms,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General(
            "TLS 1.2 is not supported".to_owned(),
        ))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests;
