//! Loads the master keys, which wrap the data keys of encrypted blobs.
//!
//! A key comes from a file, from the output of a command, or from a passphrase. It is kept only in memory.

use std::io;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use engine::crypto::{KEY_BYTES, KeyRing, WrappingKey};
use rustix::process::{Pid, Signal, kill_process};
use zeroize::Zeroizing;

use super::stretch::{Cost, stretch};
use crate::data_dir::files::{self, Secrecy};
use crate::error::{Error, Result};

/// The Argon2 cost of one guess of a passphrase (RFC 9106, section 4).
const PASSPHRASE_COST: Cost = Cost {
    memory_kib: 64 * 1024,
    passes: 3,
};
/// The minimum length of a passphrase, in characters.
const PASSPHRASE_CHARS_MIN: usize = 16;
/// The time limit of a key command. It exceeds the 60 s timeout of Vault's client, whose error message says more than
/// ours.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

/// Where a master key comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// A file with the key.
    File(PathBuf),
    /// A shell command that prints the key.
    Command(String),
    /// A file with a passphrase.
    Passphrase(PathBuf),
}

/// Why a command has not produced a key.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Status(ExitStatus),
    #[error("it printed nothing")]
    NoOutput,
    #[error("it did not finish within {} s", .0.as_secs())]
    Timeout(Duration),
}

/// Loads the keys from their sources, in order. `cluster` is the cluster's id.
///
/// # Errors
/// Returns [`Error::Failed`] if a command fails, because its secret store may be down only briefly, and a service
/// manager restarts the node after that error. Any other failure is [`Error::Refused`].
pub fn load(sources: &[KeySource], cluster: &[u8]) -> Result<KeyRing> {
    let keys = sources
        .iter()
        .map(|source| Ok(WrappingKey::new(&*source.key(cluster)?)));
    keys.collect::<Result<_>>().map(KeyRing::new)
}

/// Formats a key's fingerprint for display.
pub fn format_fingerprint(fingerprint: u64) -> String {
    format!("{fingerprint:016x}")
}

impl KeySource {
    fn key(&self, cluster: &[u8]) -> Result<Zeroizing<[u8; KEY_BYTES]>> {
        match self {
            // Orchestrators choose the file mode of mounted secrets, so the mode is not checked.
            KeySource::File(path) => {
                let bytes = Zeroizing::new(files::read(path, Secrecy::Public)?);
                parse(&bytes).ok_or_else(|| invalid_key(&path.display().to_string()))
            }
            KeySource::Command(command) => {
                let output = run_command(command, COMMAND_TIMEOUT)
                    .map_err(|error| command_failed(&error))?;
                parse(&output).ok_or_else(|| invalid_key("the output of the master key command"))
            }
            KeySource::Passphrase(path) => {
                derive(&files::read_secret_text(path, Secrecy::Public)?, cluster)
            }
        }
    }
}

fn invalid_key(source: &str) -> Error {
    Error::refused(format!(
        "{source} is not a valid master key: expected {KEY_BYTES} bytes, raw, in hexadecimal or in \
         base64"
    ))
}

/// Parses a key that is raw, in hexadecimal, or in base64.
fn parse(bytes: &[u8]) -> Option<Zeroizing<[u8; KEY_BYTES]>> {
    if let Ok(key) = bytes.try_into() {
        return Some(Zeroizing::new(key));
    }

    // A key has 64 characters in hexadecimal, and 44 in base64. The buffer has spare room, because the base64 decoder
    // may require it.
    let text = bytes.trim_ascii();
    let mut key = Zeroizing::new([0; KEY_BYTES + 2]);
    let length = match text.len() {
        64 => hex::decode_to_slice(text, &mut key[..KEY_BYTES])
            .map(|()| KEY_BYTES)
            .ok(),
        44 => STANDARD.decode_slice(text, &mut key[..]).ok(),
        _ => None,
    };

    if length != Some(KEY_BYTES) {
        return None;
    }
    key.first_chunk().copied().map(Zeroizing::new)
}

/// Returns what a command prints. Its error messages go to our standard error.
fn run_command(
    command: &str,
    timeout: Duration,
) -> std::result::Result<Zeroizing<Vec<u8>>, CommandError> {
    let shell = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let pid = Pid::from_child(&shell);

    let (sender, receiver) = flume::bounded(1);
    engine::io::spawn_thread("master-key", move || {
        let result = shell.wait_with_output();
        // The send fails after the time limit, when nothing waits for the result any more.
        let _ = sender.send(result.map(|output| (output.status, Zeroizing::new(output.stdout))));
    })?;

    let Ok(result) = receiver.recv_timeout(timeout) else {
        // The kill can fail: the shell may already have exited, and left its output open in another process.
        if let Err(error) = kill_process(pid, Signal::KILL) {
            tracing::debug!(%error, "cannot kill the master key command");
        }
        return Err(CommandError::Timeout(timeout));
    };

    let (status, output) = result?;
    if !status.success() {
        return Err(CommandError::Status(status));
    }

    // A pipeline has the status of its last command, even if the first could not reach the secret store.
    if output.trim_ascii().is_empty() {
        return Err(CommandError::NoOutput);
    }
    Ok(output)
}

/// Returns the error for a failed command. The message omits the command, which may contain a secret.
fn command_failed(cause: &CommandError) -> Error {
    Error::failed(format!(
        "the master key command failed ({cause}): check the command, and the secret store that it queries"
    ))
}

/// Derives a key from a passphrase. The cluster's id is the salt: it is random, and all members know it.
fn derive(passphrase: &str, cluster: &[u8]) -> Result<Zeroizing<[u8; KEY_BYTES]>> {
    let passphrase = passphrase.trim_end_matches(['\n', '\r']);
    if passphrase.chars().count() < PASSPHRASE_CHARS_MIN {
        return Err(Error::refused(format!(
            "the master key passphrase is too short: use at least {PASSPHRASE_CHARS_MIN} characters"
        )));
    }

    stretch(passphrase.as_bytes(), cluster, PASSPHRASE_COST)
        .map_err(|error| Error::refused(format!("cannot derive the master key: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprint(source: KeySource) -> Result<String> {
        load(&[source], &[7; 16]).map(|ring| ring.fingerprints().map(format_fingerprint).collect())
    }

    #[test]
    fn a_key_is_the_same_in_every_form() {
        let dir = tempfile::tempdir().unwrap();
        let key: [u8; KEY_BYTES] = std::array::from_fn(|at| at as u8 * 7);
        let expected = format_fingerprint(WrappingKey::new(&key).fingerprint());
        let forms = [
            key.to_vec(),
            (hex::encode(key) + "\n").into(),
            STANDARD.encode(key).into_bytes(),
        ];
        for form in forms {
            let path = dir.path().join("key");
            std::fs::write(&path, &form).unwrap();
            assert_eq!(
                fingerprint(KeySource::File(path.clone())).as_ref(),
                Ok(&expected)
            );
            let printed = KeySource::Command(format!("cat {}", path.display()));
            assert_eq!(fingerprint(printed).as_ref(), Ok(&expected));
        }
    }

    #[test]
    fn an_invalid_key_is_refused_without_showing_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        for wrong in [
            "secret",
            &"x".repeat(64),
            &"=".repeat(44),
            &"a".repeat(33),
            "",
        ] {
            std::fs::write(&path, wrong).unwrap();
            let line = fingerprint(KeySource::File(path.clone()))
                .unwrap_err()
                .to_string();
            assert!(
                line.contains("32 bytes") && (wrong.is_empty() || !line.contains(wrong)),
                "{line}"
            );
        }
        let failed = fingerprint(KeySource::Command("exit 3".to_owned())).unwrap_err();
        assert!(failed.to_string().contains("exit status: 3"), "{failed}");
        std::fs::write(&path, "too short").unwrap();
        assert!(fingerprint(KeySource::Passphrase(path)).is_err());
    }

    #[test]
    fn only_a_command_that_fails_is_worth_a_restart() {
        let exit_code = |command: &str| {
            let source = KeySource::Command(command.to_owned());
            fingerprint(source).unwrap_err().exit_code()
        };
        assert_eq!(exit_code("exit 2"), 1);
        assert_eq!(exit_code("false | cat"), 1);
        assert_eq!(exit_code("echo not a key"), 3);
    }

    #[test]
    fn a_command_that_hangs_is_given_up() {
        let result = run_command("exec sleep 600", Duration::from_millis(50));
        assert!(matches!(result, Err(CommandError::Timeout(_))));
    }

    /// Stored objects become unreadable if the derivation changes.
    #[test]
    fn the_key_of_a_passphrase_never_changes() {
        let key = derive("correct horse battery staple\n", &[7; 16]).unwrap();
        assert_eq!(
            hex::encode(*key),
            "6ad10af97f1744119bd7135c85121dc589794f9c5d646200b8ad4d6becf15084"
        );
        assert_ne!(derive("correct horse battery staple", &[8; 16]), Ok(key));
    }
}
