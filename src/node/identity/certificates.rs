//! The cluster's certificate authority (CA), which `init` creates, and the node certificates that it signs. All keys
//! are Ed25519.
//!
//! A certificate identifies its node by id (as a DNS name), so a peer can be verified at any address. Certificates are
//! valid for 100 years and are replaced only by `rotate-ca`, so that neither expiry nor a wrong clock can stop a
//! cluster. The certificate of a removed node therefore stays valid. The members reject that node anyway, because they
//! also compare each peer's public key with the key in its member record.

use std::sync::Arc;
use std::time::Duration;

use engine::hash::{Checksum, ChecksumAlgorithm};
use engine::ids::{ClusterId, NodeId};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519,
    PublicKey, PublicKeyData, SanType, SigningKey, date_time_ymd,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};
use zeroize::Zeroizing;

use super::{
    CA_CERTIFICATE, CA_KEY, Identity, NODE, NODE_CERTIFICATE, NODE_KEY, NodeRecord, invalid_file,
};
use crate::error::{Error, Result};
use crate::tls::provider;

/// A time at which all certificates are valid. Validation uses it instead of the machine's clock.
pub const WITHIN_VALIDITY: UnixTime =
    UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));

/// Generates the CA of a new cluster, and the key and the certificate of its first node.
pub fn new_cluster_identity(record: NodeRecord) -> Result<Identity> {
    Ca::generate(record.cluster_id())?.enrol(record)
}

/// The cluster's CA, with its private key.
#[derive(Clone)]
pub struct Ca {
    issuer: Arc<Issuer<'static, KeyPair>>,
    /// Its certificate, PEM.
    pub certificate: String,
    /// The [`fingerprint`] of its certificate.
    pub fingerprint: [u8; 32],
}

impl Ca {
    /// Generates a CA for a cluster.
    pub fn generate(cluster: ClusterId) -> Result<Ca> {
        let pair = key_pair()?;
        let certificate = ca_params(cluster, &pair)
            .self_signed(&pair)
            .map_err(|error| cannot("create the CA's certificate", &error))?;
        Ca::new(&certificate.pem(), &Zeroizing::new(pair.serialize_pem()))
    }

    /// Loads the CA from its key and the first of these certificates, in PEM.
    pub fn new(certificates: &str, key: &str) -> Result<Ca> {
        let der = check_pair((CA_CERTIFICATE, certificates), (CA_KEY, key))?;
        let key = KeyPair::from_pem(key).map_err(|error| invalid_file(CA_KEY, &error))?;
        let issuer = Issuer::from_ca_cert_der(&der, key)
            .map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;

        let certificate = split_pem(certificates)
            .next()
            .unwrap_or_default()
            .to_owned();
        Ok(Ca {
            issuer: Arc::new(issuer),
            certificate,
            fingerprint: fingerprint(&der),
        })
    }

    /// Returns the identity of a node that has a new key, and a certificate from this CA.
    pub fn enrol(self, record: NodeRecord) -> Result<Identity> {
        let pair = key_pair()?;
        Ok(Identity {
            node_certificate: self.certify(record.node_id(), &pair)?,
            node_key: Zeroizing::new(pair.serialize_pem()),
            ca_certificate: self.certificate.clone(),
            ca: Some(self),
            next_ca_key: None,
            record,
        })
    }

    /// Issues a node's certificate for this key, in PEM. The same arguments give the same certificate.
    pub fn certify(&self, node: NodeId, key: &impl PublicKeyData) -> Result<String> {
        let certificate = node_params(node)?.signed_by(key, &self.issuer);
        Ok(certificate
            .map_err(|error| cannot("create a node's certificate", &error))?
            .pem())
    }

    /// Signs a message (Ed25519).
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        self.issuer
            .key()
            .sign(message)
            .map_err(|error| cannot("sign with the CA's key", &error))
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
    pub(super) fn key_pair(&self) -> Result<KeyPair> {
        KeyPair::from_pem(&self.node_key).map_err(|error| invalid_file(NODE_KEY, &error))
    }

    /// The node's public key (Ed25519, 32 bytes).
    pub fn public_key(&self) -> Result<Vec<u8>> {
        Ok(self.key_pair()?.public_key_raw().to_vec())
    }

    /// Signs a message with the node's key.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        self.key_pair()?
            .sign(message)
            .map_err(|error| cannot("sign with the node's key", &error))
    }
}

/// Verifies an Ed25519 signature.
pub fn verify(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let schemes = provider().signature_verification_algorithms.mapping;
    let ed25519 = schemes
        .iter()
        .find(|(scheme, _)| *scheme == SignatureScheme::ED25519);
    ed25519.is_some_and(|(_, algorithms)| {
        algorithms[0]
            .verify_signature(key, message, signature)
            .is_ok()
    })
}

/// The public key in a certificate; `None` unless it is an Ed25519 key.
pub fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    /// The DER of a SubjectPublicKeyInfo up to the key (RFC 8410, section 4).
    const ED25519: [u8; 12] = [
        0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
    ];
    let info = ParsedCertificate::try_from(certificate)
        .ok()?
        .subject_public_key_info();
    info.strip_prefix(&ED25519).map(<[u8]>::to_vec)
}

/// Splits a PEM file into its certificates.
pub(super) fn split_pem(certificates: &str) -> impl Iterator<Item = &str> {
    certificates
        .split_inclusive("-----END CERTIFICATE-----\n")
        .filter(|text| !text.trim().is_empty())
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
pub fn signing_request(key: &str) -> Result<Vec<u8>> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let key = KeyPair::from_pem(key).map_err(|error| cannot("parse the node's key", &error))?;
    Ok(params
        .serialize_request(&key)
        .map_err(|error| cannot("create a certificate signing request", &error))?
        .der()
        .to_vec())
}

/// Returns the public key in a certificate signing request; `None` if the request's signature is invalid or the key is
/// not Ed25519.
pub fn requested_key(request: &[u8]) -> Option<PublicKey> {
    let key = CertificateSigningRequestParams::from_der(&request.into())
        .ok()?
        .public_key;
    (*key.algorithm() == PKCS_ED25519).then_some(key)
}

/// Checks that the parts of an identity are intact and belong together. Ignores the machine's clock.
pub fn check(identity: &Identity) -> Result<()> {
    let ca = CertificateDer::from_pem_slice(identity.ca_certificate.as_bytes())
        .map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;

    // During a rotation, the file holds a second CA certificate.
    for trusted in CertificateDer::pem_slice_iter(identity.ca_certificate.as_bytes()) {
        let trusted = trusted.map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;
        RootCertStore::empty()
            .add(trusted)
            .map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;
    }

    let node = check_pair(
        (NODE_CERTIFICATE, &identity.node_certificate),
        (NODE_KEY, &identity.node_key),
    )?;

    // The first CA must have issued the node's certificate, for the node id in the record.
    let mut roots = RootCertStore::empty();
    roots
        .add(ca)
        .map_err(|error| invalid_file(CA_CERTIFICATE, &error))?;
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
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|error| invalid_file(key_file, &error))?;
    CertifiedKey::from_der(vec![certificate.clone()], key, &provider())
        .map_err(|error| invalid_file(key_file, &error))?;
    Ok(certificate)
}

fn ca_params(cluster: ClusterId, key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    // rcgen's default marks the name as a test; start from an empty one.
    params.distinguished_name = DistinguishedName::new();

    // Include part of the key in the name. Two CAs are trusted during a rotation, and a certificate identifies its
    // issuer only by name.
    let name = format!(
        "hamster cluster {cluster} {}",
        hex::encode(&key.public_key_raw()[..4])
    );
    params.distinguished_name.push(DnType::CommonName, name);

    // The CA may sign end-entity certificates, but no intermediate CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params);
    params
}

fn node_params(node: NodeId) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, node.to_string());

    let name = node
        .to_string()
        .try_into()
        .map_err(|error| cannot("put the node's id into a certificate", &error))?;
    params.subject_alt_names = vec![SanType::DnsName(name)];

    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Every node is client and server.
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    set_validity(&mut params);
    Ok(params)
}

/// Generates a key from the randomness of `engine::io`, so that a simulated rotation is deterministic.
fn key_pair() -> Result<KeyPair> {
    /// The DER of a private key up to its 32 random bytes (RFC 8410, section 7).
    const HEAD: [u8; 16] = [
        0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
    ];
    let mut der = Zeroizing::new([0; 48]);
    der[..16].copy_from_slice(&HEAD);
    engine::io::fill_random(&mut der[16..]);
    KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(&der[..]), &PKCS_ED25519)
        .map_err(|error| cannot("generate a key", &error))
}

/// Sets a validity of 100 years. It begins before Hamster's first release, so that no correct clock shows an earlier
/// time.
fn set_validity(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(2025, 1, 1);
    params.not_after = date_time_ymd(2125, 1, 1);
}

fn cannot(operation: &str, error: &rcgen::Error) -> Error {
    Error::failed(format!("cannot {operation}: {error}"))
}
