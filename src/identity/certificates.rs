//! The cluster's certificate authority and the certificates it signs: Ed25519, made by `init`.
//!
//! A certificate names its node by id (as a DNS name), so that a peer proves to be the intended node at whatever
//! address it was dialled. Certificates outlive any machine: nothing renews them, and a cluster that stops on a date,
//! or because a clock is wrong, helps nobody. Trust is revoked by removing a node and by rotating the authority.

use std::sync::Arc;
use std::time::Duration;

use engine::hash::{Checksum, ChecksumAlgorithm};
use engine::ids::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKey, PublicKeyData,
    SanType, SigningKey, date_time_ymd,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};
use zeroize::Zeroizing;

use super::{CA_CERTIFICATE, CA_KEY, Identity, NODE, NODE_CERTIFICATE, NODE_KEY, NodeRecord, unfit};
use crate::error::{Error, Result};
use crate::net::tls::provider;

/// A time at which all certificates are valid, whatever the machine's clock says.
pub const WITHIN_VALIDITY: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));

/// Generates the authority of a new cluster and the first node's certificate. Returns the authority's key as well, PEM.
pub fn mint(record: NodeRecord) -> Result<(Identity, Zeroizing<String>)> {
    let ca_pair = key_pair()?;
    let ca_certificate = ca_params(&record).self_signed(&ca_pair).map_err(|error| unmade(&error))?.pem();
    let ca_key = Zeroizing::new(ca_pair.serialize_pem());
    let authority = Authority::new(&ca_certificate, &ca_key)?;
    let node_pair = key_pair()?;
    let node_certificate = authority.certify(record.node_id(), &node_pair)?;
    let node_key = Zeroizing::new(node_pair.serialize_pem());
    let authority = Some(authority);
    Ok((Identity { record, ca_certificate, node_certificate, node_key, authority }, ca_key))
}

/// The cluster's authority with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its certificate, PEM.
    pub certificate: String,
    /// The [`fingerprint`] of its certificate.
    pub fingerprint: [u8; 32],
}

impl Authority {
    /// The authority of this certificate and key, in PEM.
    pub fn new(certificate: &str, key: &str) -> Result<Authority> {
        let der = pair((CA_CERTIFICATE, certificate), (CA_KEY, key))?;
        let key = KeyPair::from_pem(key).map_err(|error| unfit(CA_KEY, &error))?;
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(|error| unfit(CA_CERTIFICATE, &error))?;
        Ok(Authority { issuer, certificate: certificate.to_owned(), fingerprint: fingerprint(&der) })
    }

    /// Makes the certificate of a node that has this key, in PEM. The same arguments give the same certificate.
    pub fn certify(&self, node: NodeId, key: &impl PublicKeyData) -> Result<String> {
        let certificate = node_params(node)?.signed_by(key, &self.issuer);
        Ok(certificate.map_err(|error| unmade(&error))?.pem())
    }

    /// Signs a message (Ed25519).
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        self.issuer.key().sign(message).map_err(|error| unmade(&error))
    }

    /// Whether a signature is this authority's, and of this message.
    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        verify(self.issuer.key().public_key_raw(), message, signature)
    }

    /// Its key in PEM, for a new member.
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }
}

impl Identity {
    fn key_pair(&self) -> Result<KeyPair> {
        KeyPair::from_pem(&self.node_key).map_err(|error| unfit(NODE_KEY, &error))
    }

    /// The node's public key (Ed25519, 32 bytes).
    pub fn public_key(&self) -> Result<Vec<u8>> {
        Ok(self.key_pair()?.public_key_raw().to_vec())
    }

    /// Signs a message with the node's key.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        self.key_pair()?.sign(message).map_err(|error| unmade(&error))
    }
}

/// Whether the holder of a public key (Ed25519) has signed a message.
pub fn verify(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let known = provider().signature_verification_algorithms.mapping;
    let ed25519 = known.iter().find(|(scheme, _)| *scheme == SignatureScheme::ED25519);
    ed25519.is_some_and(|(_, algorithms)| algorithms[0].verify_signature(key, message, signature).is_ok())
}

/// The public key in a certificate; `None` unless it is an Ed25519 key.
pub fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    /// The DER of a SubjectPublicKeyInfo up to the key (RFC 8410, section 4).
    const ED25519: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
    let info = ParsedCertificate::try_from(certificate).ok()?.subject_public_key_info();
    info.strip_prefix(&ED25519).map(<[u8]>::to_vec)
}

/// The SHA-256 of a certificate.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(Checksum::of(ChecksumAlgorithm::Sha256, certificate).as_bytes());
    bytes
}

/// Generates the key of a node, in PEM.
pub fn new_key() -> Result<Zeroizing<String>> {
    Ok(Zeroizing::new(key_pair()?.serialize_pem()))
}

/// A request for a certificate, signed by the key that it is for (PKCS #10, DER). All else is the authority's choice.
pub fn request(key: &str) -> Result<Vec<u8>> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let key = KeyPair::from_pem(key).map_err(|error| unmade(&error))?;
    Ok(params.serialize_request(&key).map_err(|error| unmade(&error))?.der().to_vec())
}

/// The key that a [`request`] is for, whose holder has signed it. `None` if that is not so, or the key is no Ed25519 key.
pub fn requested_key(request: &[u8]) -> Option<PublicKey> {
    let key = CertificateSigningRequestParams::from_der(&request.into()).ok()?.public_key;
    (*key.algorithm() == PKCS_ED25519).then_some(key)
}

/// Checks that the parts of an identity are intact and belong together, whatever the machine's clock says.
pub fn check(identity: &Identity) -> Result<()> {
    let authority = CertificateDer::from_pem_slice(identity.ca_certificate.as_bytes())
        .map_err(|error| unfit(CA_CERTIFICATE, &error))?;
    let node = pair((NODE_CERTIFICATE, &identity.node_certificate), (NODE_KEY, &identity.node_key))?;
    let mut roots = RootCertStore::empty();
    roots.add(authority).map_err(|error| unfit(CA_CERTIFICATE, &error))?;
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
        .build()
        .map_err(|error| unfit(CA_CERTIFICATE, &error))?;
    let name =
        ServerName::try_from(identity.record.node_id().to_string()).map_err(|error| unfit(NODE, &error))?;
    verifier
        .verify_server_cert(&node, &[], &name, &[], WITHIN_VALIDITY)
        .map(drop)
        .map_err(|error| unfit(NODE_CERTIFICATE, &error))
}

/// Checks that a key belongs to a certificate.
fn pair(
    (certificate_file, certificate): (&str, &str),
    (key_file, key): (&str, &str),
) -> Result<CertificateDer<'static>> {
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())
        .map_err(|error| unfit(certificate_file, &error))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| unfit(key_file, &error))?;
    CertifiedKey::from_der(vec![certificate.clone()], key, &provider())
        .map_err(|error| unfit(key_file, &error))?;
    Ok(certificate)
}

fn ca_params(record: &NodeRecord) -> CertificateParams {
    let mut params = CertificateParams::default();
    // rcgen's default marks the name as a test; start from an empty one.
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("hamster cluster {}", record.cluster_id()));
    // It may sign end-entity certificates and no intermediate authorities.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params);
    params
}

fn node_params(node: NodeId) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node.to_string());
    let name = node.to_string().try_into().map_err(|error| unmade(&error))?;
    params.subject_alt_names = vec![SanType::DnsName(name)];
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Every node is client and server.
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    set_validity(&mut params);
    Ok(params)
}

fn key_pair() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ED25519).map_err(|error| unmade(&error))
}

/// A hundred years that begin before the first release, so that no correct clock is earlier.
fn set_validity(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(2025, 1, 1);
    params.not_after = date_time_ymd(2125, 1, 1);
}

fn unmade(error: &rcgen::Error) -> Error {
    Error::failed(format!("cannot make a certificate: {error}"))
}
