//! The cluster's certificate authority (CA), which `init` creates, and the node certificates that it signs. All keys
//! are Ed25519.
//!
//! A certificate names its node by id (as a DNS name), so a peer can be verified at any address. Certificates are valid
//! for 100 years and are never renewed, so that neither expiry nor a wrong clock stops a cluster. A node loses
//! trust when it is replaced, because the members check its pinned key.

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

use super::{CA_CERTIFICATE, CA_KEY, Identity, NODE, NODE_CERTIFICATE, NODE_KEY, NodeRecord, invalid_file};
use crate::error::{Error, Result};
use crate::net::tls::provider;

/// A time at which all certificates are valid. Validation uses it instead of the machine's clock.
pub const WITHIN_VALIDITY: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));

/// Generates the CA of a new cluster and the first node's certificate. Also returns the CA key, in PEM.
pub fn mint(record: NodeRecord) -> Result<(Identity, Zeroizing<String>)> {
    let ca_pair = key_pair()?;
    let ca_certificate =
        ca_params(&record).self_signed(&ca_pair).map_err(|error| certificate_error(&error))?.pem();
    let ca_key = Zeroizing::new(ca_pair.serialize_pem());
    let ca = Ca::new(&ca_certificate, &ca_key)?;
    let node_pair = key_pair()?;
    let node_certificate = ca.certify(record.node_id(), &node_pair)?;
    let node_key = Zeroizing::new(node_pair.serialize_pem());
    let ca = Some(ca);
    Ok((Identity { record, ca_certificate, node_certificate, node_key, ca }, ca_key))
}

/// The cluster's CA, with its private key.
pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    /// Its certificate, PEM.
    pub certificate: String,
    /// The [`fingerprint`] of its certificate.
    pub fingerprint: [u8; 32],
}

impl Ca {
    /// Loads the CA from its certificate and key, in PEM.
    pub fn new(certificate: &str, key: &str) -> Result<Ca> {
        let der = check_pair((CA_CERTIFICATE, certificate), (CA_KEY, key))?;
        let key = KeyPair::from_pem(key).map_err(|error| invalid_file(CA_KEY, &error))?;
        let issuer =
            Issuer::from_ca_cert_der(&der, key).map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;
        Ok(Ca { issuer, certificate: certificate.to_owned(), fingerprint: fingerprint(&der) })
    }

    /// Issues a node's certificate for this key, in PEM. The same arguments give the same certificate.
    pub fn certify(&self, node: NodeId, key: &impl PublicKeyData) -> Result<String> {
        let certificate = node_params(node)?.signed_by(key, &self.issuer);
        Ok(certificate.map_err(|error| certificate_error(&error))?.pem())
    }

    /// Signs a message (Ed25519).
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        self.issuer.key().sign(message).map_err(|error| certificate_error(&error))
    }

    /// Whether `signature` is this CA's signature of `message`.
    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        verify(self.issuer.key().public_key_raw(), message, signature)
    }

    /// Returns the CA key in PEM, for a new member.
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }
}

impl Identity {
    fn key_pair(&self) -> Result<KeyPair> {
        KeyPair::from_pem(&self.node_key).map_err(|error| invalid_file(NODE_KEY, &error))
    }

    /// The node's public key (Ed25519, 32 bytes).
    pub fn public_key(&self) -> Result<Vec<u8>> {
        Ok(self.key_pair()?.public_key_raw().to_vec())
    }

    /// Signs a message with the node's key.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        self.key_pair()?.sign(message).map_err(|error| certificate_error(&error))
    }
}

/// Verifies an Ed25519 signature.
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

/// Creates a certificate signing request (PKCS #10, DER). It carries only the key; the CA sets all other fields.
pub fn request(key: &str) -> Result<Vec<u8>> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let key = KeyPair::from_pem(key).map_err(|error| certificate_error(&error))?;
    Ok(params.serialize_request(&key).map_err(|error| certificate_error(&error))?.der().to_vec())
}

/// Returns the public key in a [`request`]; `None` if the request's signature is invalid or the key is not Ed25519.
pub fn requested_key(request: &[u8]) -> Option<PublicKey> {
    let key = CertificateSigningRequestParams::from_der(&request.into()).ok()?.public_key;
    (*key.algorithm() == PKCS_ED25519).then_some(key)
}

/// Checks that the parts of an identity are intact and belong together. Ignores the machine's clock.
pub fn check(identity: &Identity) -> Result<()> {
    let ca = CertificateDer::from_pem_slice(identity.ca_certificate.as_bytes())
        .map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;
    let node = check_pair((NODE_CERTIFICATE, &identity.node_certificate), (NODE_KEY, &identity.node_key))?;
    let mut roots = RootCertStore::empty();
    roots.add(ca).map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
        .build()
        .map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;
    let name = ServerName::try_from(identity.record.node_id().to_string())
        .map_err(|error| invalid_file(NODE, &error))?;
    verifier
        .verify_server_cert(&node, &[], &name, &[], WITHIN_VALIDITY)
        .map(drop)
        .map_err(|error| invalid_file(NODE_CERTIFICATE, &error))
}

/// Checks that a key belongs to a certificate, and returns the parsed certificate.
fn check_pair(
    (certificate_file, certificate): (&str, &str),
    (key_file, key): (&str, &str),
) -> Result<CertificateDer<'static>> {
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())
        .map_err(|error| invalid_file(certificate_file, &error))?;
    let key =
        PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| invalid_file(key_file, &error))?;
    CertifiedKey::from_der(vec![certificate.clone()], key, &provider())
        .map_err(|error| invalid_file(key_file, &error))?;
    Ok(certificate)
}

fn ca_params(record: &NodeRecord) -> CertificateParams {
    let mut params = CertificateParams::default();
    // rcgen's default marks the name as a test; start from an empty one.
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("hamster cluster {}", record.cluster_id()));
    // It may sign end-entity certificates and no intermediate CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params);
    params
}

fn node_params(node: NodeId) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node.to_string());
    let name = node.to_string().try_into().map_err(|error| certificate_error(&error))?;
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
    KeyPair::generate_for(&PKCS_ED25519).map_err(|error| certificate_error(&error))
}

/// Sets a validity of 100 years. It begins before the first release, so that no correct clock is earlier.
fn set_validity(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(2025, 1, 1);
    params.not_after = date_time_ymd(2125, 1, 1);
}

fn certificate_error(error: &rcgen::Error) -> Error {
    Error::failed(format!("cannot create a certificate: {error}"))
}
