//! TLS of the cluster port: mutual TLS 1.3 with the cluster's own authority.
//!
//! A certificate names its node. A node that asks to join has none yet, and knows the authority by its fingerprint.

use std::io;
use std::sync::Arc;

use engine::ids::NodeId;
use engine::io::Stream;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, CipherSuite, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::error::Result;
use crate::identity::{Authority, Identity, WITHIN_VALIDITY, fingerprint, public_key, unfit};
use crate::net::tls::{certificates, provider};

/// The protocol (ALPN) of nodes that ask to join.
const JOINING: &[u8] = b"hamster-join";

/// What a node needs to speak with others.
pub struct ClusterKeys {
    /// The server side of the cluster port. It refuses peers with a certificate of another cluster; whether they have
    /// one at all is for [`is_member`] to say.
    pub server: Arc<ServerConfig>,
    /// The client side: see [`client`].
    pub client: Arc<ClientConfig>,
    /// The authority, if this node has its key.
    pub authority: Option<Authority>,
}

impl ClusterKeys {
    /// The keys of an identity.
    pub fn new(identity: Identity) -> Result<Arc<ClusterKeys>> {
        let (server, client) = (server(&identity)?, client(&identity)?);
        Ok(Arc::new(ClusterKeys { server, client, authority: identity.authority }))
    }
}

fn server(identity: &Identity) -> Result<Arc<ServerConfig>> {
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(identity)?), provider())
        .allow_unauthenticated()
        .build()
        .map_err(|error| unfit("ca.pem", &error))?;
    let (mut chain, key) = own_certificate(identity)?;
    // A node that asks to join has to see it.
    chain.extend(authority(identity)?);
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| unfit("node.pem", &error))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| unfit("node.pem", &error))?;
    config.alpn_protocols = vec![JOINING.to_vec()];
    config.time_provider = Arc::new(FixedTime);
    Ok(Arc::new(config))
}

/// The client side of a member. The name to ask for is that of the intended node: see [`name`].
pub fn client(identity: &Identity) -> Result<Arc<ClientConfig>> {
    let (chain, key) = own_certificate(identity)?;
    let mut provider = CryptoProvider::clone(&provider());
    // The client's order decides. AES-256 costs more, for every byte of a large object several times.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    let config = ClientConfig::builder_with_details(Arc::new(provider), Arc::new(FixedTime))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| unfit("node.pem", &error))?
        .with_root_certificates(roots(identity)?)
        .with_client_auth_cert(chain, key)
        .map_err(|error| unfit("node.pem", &error))?;
    Ok(Arc::new(config))
}

/// The client side of a node that asks to join, at the member with the public key `issuer` of the cluster whose CA has
/// this fingerprint. The CA alone is not enough: removed nodes hold its key.
pub fn joining_client(authority: &[u8], issuer: &[u8]) -> io::Result<Arc<ClientConfig>> {
    let verifier = Pinned { authority: authority.to_vec(), issuer: issuer.to_vec(), provider: provider() };
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![JOINING.to_vec()];
    Ok(Arc::new(config))
}

/// The name by which a node's certificate is verified.
pub fn name(node: NodeId) -> io::Result<ServerName<'static>> {
    ServerName::try_from(node.to_string()).map_err(io::Error::other)
}

/// Whether the other end of a connection is a member of the cluster.
pub fn is_member(stream: &Stream) -> bool {
    stream.peer_certificate().is_some()
}

/// Whether the other end of a connection is this node, by the certificate that it has.
pub fn is_node(stream: &Stream, node: NodeId) -> bool {
    let named = |certificate| {
        let certificate = ParsedCertificate::try_from(certificate).ok()?;
        verify_server_name(&certificate, &name(node).ok()?).ok()
    };
    stream.peer_certificate().and_then(named).is_some()
}

/// The public key in the certificate of the other end; empty if it shows no Ed25519 key.
pub fn peer_key(stream: &Stream) -> Vec<u8> {
    stream.peer_certificate().and_then(public_key).unwrap_or_default()
}

/// Whether the other end of a connection has no certificate and asks to join.
pub fn is_applicant(stream: &Stream) -> bool {
    stream.peer_certificate().is_none() && stream.protocol() == Some(JOINING)
}

fn authority(identity: &Identity) -> Result<Vec<CertificateDer<'static>>> {
    certificates(identity.ca_certificate.as_bytes()).map_err(|error| unfit("ca.pem", &error))
}

fn roots(identity: &Identity) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in authority(identity)? {
        roots.add(certificate).map_err(|error| unfit("ca.pem", &error))?;
    }
    Ok(roots)
}

fn own_certificate(identity: &Identity) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
    let chain =
        certificates(identity.node_certificate.as_bytes()).map_err(|error| unfit("node.pem", &error))?;
    let key = PrivateKeyDer::from_pem_slice(identity.node_key.as_bytes())
        .map_err(|error| unfit("node.key", &error))?;
    Ok((chain, key))
}

/// Keeps a wrong clock from cutting a node off: the cluster's certificates do not expire.
#[derive(Debug)]
struct FixedTime;

impl rustls::time_provider::TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(WITHIN_VALIDITY)
    }
}

/// Trusts a certificate of one CA for one key.
#[derive(Debug)]
struct Pinned {
    /// The authority's fingerprint.
    authority: Vec<u8>,
    /// The public key of the member that made the token.
    issuer: Vec<u8>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        node: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        let authority = chain.iter().find(|certificate| fingerprint(certificate)[..] == self.authority[..]);
        let mut roots = RootCertStore::empty();
        roots.add(authority.ok_or(CertificateError::UnknownIssuer)?.clone().into_owned())?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        if public_key(node).as_ref() != Some(&self.issuer) {
            return Err(rustls::Error::General("the token was made by another node".to_owned()));
        }
        // The cluster compares this machine's clock with its own, and says so if they differ.
        let node = ParsedCertificate::try_from(node)?;
        verify_server_cert_signed_by_trust_anchor(&node, &roots, chain, WITHIN_VALIDITY, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not spoken here".to_owned()))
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
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
