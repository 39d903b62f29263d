//! TLS on the S3 port and the admin port: loads the operator's certificate and key files, and reloads them when they
//! change. For the cluster port see [`crate::cluster::tls`].

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};

use crate::config::TlsFiles;
use crate::data_dir::files::{self, Secrecy};
use crate::error::{Error, Result};

/// How often the certificate and key files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
const DAMAGED_PEM: &str = "its PEM text is damaged or cut off: copy the file again";

/// The current TLS configuration of a port.
pub struct FileTls {
    files: TlsFiles,
    current: Mutex<Loaded>,
}

struct Loaded {
    config: Arc<ServerConfig>,
    stamp: Stamp,
}

/// The stamps of the certificate and of the key, used to detect that either was replaced.
type Stamp = [FileStamp; 2];

#[derive(PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    size: u64,
    modified_s: i64,
    modified_ns: i64,
}

impl FileStamp {
    fn of(path: &Path) -> Result<FileStamp> {
        let meta = std::fs::metadata(path).map_err(|error| files::cannot("read", path, &error))?;
        Ok(FileStamp {
            inode: meta.ino(),
            size: meta.size(),
            modified_s: meta.mtime(),
            modified_ns: meta.mtime_nsec(),
        })
    }
}

impl FileTls {
    /// Loads the certificate and the key. Fails if either is invalid, or if they do not match.
    pub fn load(files: &TlsFiles) -> Result<Arc<Self>> {
        let current = Mutex::new(Loaded {
            stamp: stamp(files)?,
            config: read_config(files)?,
        });
        Ok(Arc::new(Self {
            files: files.clone(),
            current,
        }))
    }

    /// The configuration for the next connection.
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.lock().config)
    }

    /// Starts a thread that reloads the files when they change. A separate thread ensures that a hung mount does not
    /// block a core. If the files cannot be loaded, the error is logged once and the old configuration stays in use.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn watch(self: &Arc<Self>) -> Result<()> {
        self.watch_every(RELOAD_INTERVAL)
    }

    fn watch_every(self: &Arc<Self>, interval: Duration) -> Result<()> {
        let tls = Arc::clone(self);
        engine::io::spawn_thread("tls-files", move || tls.keep_reloading(interval)).map_err(
            |error| {
                Error::failed(format!(
                    "cannot start the thread that watches a certificate: {error}"
                ))
            },
        )?;
        Ok(())
    }

    fn keep_reloading(&self, interval: Duration) {
        let mut reported = None;
        loop {
            std::thread::park_timeout(interval);
            let failure = self.reload().err();
            if let Some(error) = &failure
                && reported != failure
            {
                tracing::warn!("cannot reload a certificate, so the old one stays in use: {error}");
            }
            reported = failure;
        }
    }

    /// Reloads the files if they changed; returns whether they did.
    fn reload(&self) -> Result<bool> {
        let stamp = stamp(&self.files)?;
        if self.current.lock().stamp == stamp {
            return Ok(false);
        }

        // The certificate and the key are replaced one after the other. In between they do not match, so this fails,
        // and the next check tries again.
        let config = read_config(&self.files)?;
        *self.current.lock() = Loaded { config, stamp };
        tracing::info!(path = %self.files.certificate.display(), "loaded a new certificate");
        Ok(true)
    }
}

fn read_config(files: &TlsFiles) -> Result<Arc<ServerConfig>> {
    let chain = read_chain(&files.certificate)?;
    let key = read_key(&files.key)?;
    check_pair(files, &chain, key.as_ref())?;

    // `with_single_cert` would check the pair again, with a parser that refuses certificates of version 1.
    let pair = SingleCertAndKey::from(CertifiedKey::new(chain, key));
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::failed(format!("cannot set up TLS: {error}")))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(pair));
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    certificates(&files::read(path, Secrecy::Public)?).map_err(|error| match error {
        pem::Error::NoItemsFound => invalid(
            path,
            "it has no PEM certificate: give the chain to --tls-cert or a flag like it, and \
             convert DER with `openssl x509 -inform der`",
        ),
        _ => invalid(path, DAMAGED_PEM),
    })
}

fn read_key(path: &Path) -> Result<Arc<dyn SigningKey>> {
    let text = zeroize::Zeroizing::new(files::read(path, Secrecy::Public)?);

    // The parser's own error may quote a line of the key, so it is not shown.
    let key = PrivateKeyDer::from_pem_slice(&text).map_err(|error| match error {
        _ if is_encrypted(&text) => invalid(
            path,
            "the key is encrypted with a passphrase: decrypt it with `openssl pkey`",
        ),
        pem::Error::NoItemsFound => invalid(
            path,
            "it has no PEM private key: give the key to --tls-key or a flag like it, and convert \
             DER with `openssl pkey -inform der`",
        ),
        _ => invalid(path, DAMAGED_PEM),
    })?;

    provider().key_provider.load_private_key(key).map_err(|_| {
        invalid(
            path,
            "the key is damaged, or its type is not supported: use RSA with 2048, 3072 or 4096 \
             bits, ECDSA with P-256 or P-384, or Ed25519",
        )
    })
}

/// Whether a PEM text has an encrypted key, as PKCS #8 or in OpenSSL's older format.
fn is_encrypted(text: &[u8]) -> bool {
    text.split(|byte| *byte == b'\n').any(|line| {
        line.starts_with(b"-----BEGIN ENCRYPTED PRIVATE KEY")
            || line.starts_with(b"Proc-Type: 4,ENCRYPTED")
    })
}

/// Checks that the first certificate of the chain belongs to the key.
fn check_pair(files: &TlsFiles, chain: &[CertificateDer<'_>], key: &dyn SigningKey) -> Result<()> {
    let public_key = key.public_key();
    let public_key = public_key.as_deref();

    for (index, der) in chain.iter().enumerate() {
        let number = index + 1;
        let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|error| {
            let problem =
                format!("certificate {number} is not valid X.509 ({error}): issue it again");
            invalid(&files.certificate, &problem)
        })?;

        if Some(certificate.public_key().raw) != public_key {
            continue;
        }
        if index == 0 {
            return Ok(());
        }
        let problem = format!(
            "the key belongs to certificate {number} of the chain: put that certificate first"
        );
        return Err(invalid(&files.certificate, &problem));
    }

    let problem = format!(
        "it does not match the key in {}: give a matching pair",
        files.key.display()
    );
    Err(invalid(&files.certificate, &problem))
}

fn invalid(path: &Path, problem: &str) -> Error {
    Error::refused(format!(
        "cannot serve TLS with {}: {problem}",
        path.display()
    ))
}

fn stamp(files: &TlsFiles) -> Result<Stamp> {
    Ok([
        FileStamp::of(&files.certificate)?,
        FileStamp::of(&files.key)?,
    ])
}

/// Parses the certificates in a PEM text. Fails if there are none.
pub fn certificates(text: &[u8]) -> std::result::Result<Vec<CertificateDer<'static>>, pem::Error> {
    let chain = CertificateDer::pem_slice_iter(text).collect::<std::result::Result<Vec<_>, _>>()?;
    if chain.is_empty() {
        Err(pem::Error::NoItemsFound)
    } else {
        Ok(chain)
    }
}

/// Returns the crypto provider for all TLS connections.
///
/// rustls has deprecated this provider, because it lacks post-quantum key exchange. The stored data is encrypted with
/// `ring` too.
#[expect(deprecated)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(name: &str) -> (String, String) {
        let made = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn changed_files_are_reloaded_and_invalid_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let files = TlsFiles {
            certificate: dir.path().join("c"),
            key: dir.path().join("k"),
        };
        let (certificate, key) = pair("one");
        std::fs::write(&files.certificate, &certificate).unwrap();
        std::fs::write(&files.key, &key).unwrap();
        let tls = FileTls::load(&files).unwrap();
        let first = tls.current();
        assert!(!tls.reload().unwrap());

        std::fs::write(&files.certificate, "rubbish").unwrap();
        assert!(tls.reload().unwrap_err().to_string().contains("--tls-cert"));
        assert!(Arc::ptr_eq(&first, &tls.current()));

        let (certificate, key) = pair("another");
        std::fs::write(&files.certificate, &certificate).unwrap();
        std::fs::write(&files.key, &key).unwrap();
        assert!(tls.reload().unwrap());
        assert!(!Arc::ptr_eq(&first, &tls.current()));
    }

    fn eventually(what: &str, done: impl Fn() -> bool) {
        let until = engine::io::now() + Duration::from_secs(20);
        while !done() {
            assert!(engine::io::now() < until, "{what} did not happen");
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }

    /// Regression test: when core 0 read the files, a hung mount blocked it, and after 30 s the watchdog killed the
    /// process.
    #[test]
    fn a_hung_mount_blocks_no_core_and_its_files_are_loaded_once_it_recovers() {
        let dir = tempfile::tempdir().unwrap();
        let files = TlsFiles {
            certificate: dir.path().join("c"),
            key: dir.path().join("k"),
        };
        let (certificate, key) = pair("one");
        std::fs::write(&files.certificate, &certificate).unwrap();
        std::fs::write(&files.key, &key).unwrap();
        let tls = FileTls::load(&files).unwrap();
        let first = tls.current();

        // Opening a FIFO that has no writer blocks, like a hung mount.
        let pipe = dir.path().join("pipe");
        assert!(
            std::process::Command::new("mkfifo")
                .arg(&pipe)
                .status()
                .unwrap()
                .success()
        );
        std::fs::rename(&pipe, &files.certificate).unwrap();
        let core = Arc::clone(&tls);
        engine::io::block_on(async move {
            core.watch_every(Duration::from_millis(1)).unwrap();
            for _ in 0..50 {
                engine::io::sleep(Duration::from_millis(2)).await;
                let _ = core.current();
            }
        })
        .unwrap();
        assert!(Arc::ptr_eq(&first, &tls.current()));

        let (certificate, key) = pair("another");
        std::fs::write(&files.key, &key).unwrap();
        std::fs::write(&files.certificate, &certificate).unwrap();
        eventually("the new certificate", || {
            !Arc::ptr_eq(&first, &tls.current())
        });
    }

    #[test]
    fn a_key_of_another_certificate_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let files = TlsFiles {
            certificate: dir.path().join("c"),
            key: dir.path().join("k"),
        };
        std::fs::write(&files.certificate, pair("one").0).unwrap();
        std::fs::write(&files.key, pair("two").1).unwrap();
        assert!(
            FileTls::load(&files)
                .err()
                .unwrap()
                .to_string()
                .contains("matching pair")
        );
    }
}
