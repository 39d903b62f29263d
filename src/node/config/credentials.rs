//! Loads the root credential of the S3 port from environment variables or the files that they name, or generates it
//! once for `quickstart`.
//!
//! The secret is wiped when dropped and shown only in the export lines of `quickstart`.

use std::fmt;
use std::path::Path;

use s3::auth::secrets::RootKey;
use s3::auth::sigv4::keys::Secret;
use zeroize::Zeroizing;

use super::stretch::{Cost, stretch};
use crate::data_dir::files::{self, Secrecy};
use crate::error::{Error, Result};

/// The variable that holds the access key id. With the suffix `_FILE`, it names a file that holds the id.
pub const ACCESS_KEY_ID: &str = "HAMSTER_ACCESS_KEY_ID";
/// The variable that holds the secret. With the suffix `_FILE`, it names a file that holds the secret.
pub const SECRET_ACCESS_KEY: &str = "HAMSTER_SECRET_ACCESS_KEY";
/// The variables of the previous credential, which a node needs while the root credential is being changed.
const OLD_VARIABLES: [&str; 2] = ["HAMSTER_OLD_ACCESS_KEY_ID", "HAMSTER_OLD_SECRET_ACCESS_KEY"];
const QUICKSTART_FILE: &str = "quickstart.env";
/// The Argon2 cost of one guess of the root secret. Every startup pays this cost, so it takes less memory than the
/// smallest node uses once it runs. It exceeds OWASP's minimum of 19 MiB and 2 passes.
const ROOT_COST: Cost = Cost {
    memory_kib: 32 * 1024,
    passes: 2,
};

/// An access key and its secret.
#[derive(Clone)]
pub struct Credentials {
    /// The access key id: 3 to 128 letters, digits and `_-.@+/`.
    pub access_key_id: String,
    /// The secret: 8 to 128 bytes without a control character.
    pub secret_access_key: Zeroizing<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Credentials")
            .field("access_key_id", &self.access_key_id)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Validates an access key id and its secret.
    pub fn new(access_key_id: &str, secret_access_key: Zeroizing<String>) -> Result<Self> {
        let id_is_valid = (3..=128).contains(&access_key_id.len())
            && access_key_id
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"_-.@+/".contains(&byte));
        if !id_is_valid {
            return Err(Error::usage(format!(
                "{ACCESS_KEY_ID} takes 3 to 128 letters, digits and _-.@+/"
            )));
        }

        let secret_is_valid = (8..=128).contains(&secret_access_key.len())
            && !secret_access_key.contains(char::is_control);
        if !secret_is_valid {
            return Err(Error::usage(format!(
                "{SECRET_ACCESS_KEY} takes 8 to 128 bytes, without a line break or another control character"
            )));
        }

        Ok(Self {
            access_key_id: access_key_id.to_owned(),
            secret_access_key,
        })
    }

    /// Derives the keys and the fingerprints of a root credential in the cluster with the id `cluster`. This runs
    /// Argon2, so call it before the cores start.
    ///
    /// # Errors
    /// Fails if Argon2 rejects its input.
    pub fn root_key(&self, cluster: &[u8]) -> Result<RootKey> {
        // The cluster's id is random. The prefix makes this key differ from a master key that is derived from the same
        // passphrase.
        let salt = [b"hamster root ", cluster].concat();
        let secret = Secret::new(self.secret_access_key.as_str());
        let stretched = stretch(secret.expose(), &salt, ROOT_COST).map_err(|error| {
            Error::refused(format!("cannot derive a key from the root secret: {error}"))
        })?;

        Ok(RootKey::new(
            cluster,
            &self.access_key_id,
            &secret,
            &stretched,
        ))
    }
}

/// Reads the root credential from the environment, if it is set. `variable` looks up a name.
pub fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Credentials>> {
    read_credentials(&variable, [ACCESS_KEY_ID, SECRET_ACCESS_KEY])
}

/// Returns a node's root credentials: `root`, then the previous credential if the environment has it. Both may have the
/// same access key id.
pub fn accepted(
    root: Credentials,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Vec<Credentials>> {
    let old = read_credentials(&variable, OLD_VARIABLES)?;
    Ok([root].into_iter().chain(old).collect())
}

/// Reads a credential from the two variables with these names, if they are set.
pub fn read_credentials(
    variable: &impl Fn(&str) -> Option<String>,
    [id_name, secret_name]: [&str; 2],
) -> Result<Option<Credentials>> {
    let id = variable_or_file(variable, id_name)?;
    let secret = variable_or_file(variable, secret_name)?;
    match (id, secret) {
        (Some(id), Some(secret)) => Credentials::new(&id, secret).map(Some).map_err(|error| {
            Error::usage(
                error
                    .to_string()
                    .replace(ACCESS_KEY_ID, id_name)
                    .replace(SECRET_ACCESS_KEY, secret_name),
            )
        }),
        (None, None) => Ok(None),
        (Some(_), None) => Err(unpaired(id_name, secret_name)),
        (None, Some(_)) => Err(unpaired(secret_name, id_name)),
    }
}

/// Returns the error for serving S3 without a credential.
pub fn missing() -> Error {
    Error::refused(format!(
        "no credential for the S3 port: set {ACCESS_KEY_ID} and {SECRET_ACCESS_KEY} (or the _FILE \
         variants), or give --no-s3"
    ))
}

/// Reads the credential of `quickstart` from the data directory, or generates and stores it on the first run.
pub fn quickstart(data_dir: &Path) -> Result<Credentials> {
    let path = data_dir.join(QUICKSTART_FILE);
    if path.exists() {
        let text = files::read_secret_text(&path, Secrecy::Secret)?;
        let id = quickstart_value(&path, &text, ACCESS_KEY_ID)?;
        let secret = quickstart_value(&path, &text, SECRET_ACCESS_KEY)?;
        return Credentials::new(&id, secret).map_err(|error| {
            Error::refused(format!(
                "{} is invalid ({error}): remove it to make a new credential",
                path.display()
            ))
        });
    }

    let credentials = random();
    let text = Zeroizing::new(format!(
        "{ACCESS_KEY_ID}={}\n{SECRET_ACCESS_KEY}={}\n",
        credentials.access_key_id,
        credentials.secret_access_key.as_str()
    ));

    files::replace_atomically(&path, text.as_bytes())?;
    Ok(credentials)
}

/// Returns the value of the variable `name` in the `text` of the file at `path`.
fn quickstart_value(path: &Path, text: &str, name: &str) -> Result<Zeroizing<String>> {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    match value {
        Some(value) => Ok(Zeroizing::new(value.trim().to_owned())),
        None => Err(Error::refused(format!(
            "{} has no line {name}=…: remove it to make a new credential",
            path.display()
        ))),
    }
}

/// Generates a credential in AWS's format (20 capitals and digits; 40 letters and digits), so that it passes
/// client-side validation.
pub fn random() -> Credentials {
    const CAPITALS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789xy";
    let mut bytes = Zeroizing::new([0u8; 56]);
    engine::io::fill_random(&mut bytes[..]);

    // The id is a prefix and 16 random characters, and the other 40 random bytes become the secret.
    let mut access_key_id = String::from("HMST");
    access_key_id.extend(
        bytes[..16]
            .iter()
            .map(|byte| CAPITALS[usize::from(byte % 32)] as char),
    );

    let mut secret = Zeroizing::new(String::with_capacity(40));
    secret.extend(
        bytes[16..]
            .iter()
            .map(|byte| LETTERS[usize::from(byte % 64)] as char),
    );

    Credentials {
        access_key_id,
        secret_access_key: secret,
    }
}

/// Returns the value of the variable `name`, or the contents of the file that `{name}_FILE` names.
pub fn variable_or_file(
    variable: &impl Fn(&str) -> Option<String>,
    name: &str,
) -> Result<Option<Zeroizing<String>>> {
    let file_name = format!("{name}_FILE");
    match (variable(name).map(Zeroizing::new), variable(&file_name)) {
        (Some(_), Some(_)) => Err(Error::usage(format!(
            "both {name} and {file_name} are set: unset one"
        ))),
        (Some(value), None) => Ok(Some(value)),
        (None, Some(path)) => {
            // Orchestrators choose the file mode of mounted secrets, so the mode is not checked.
            let text = files::read_secret_text(Path::new(&path), Secrecy::Public)?;
            Ok(Some(Zeroizing::new(
                text.trim_end_matches(['\n', '\r']).to_owned(),
            )))
        }
        (None, None) => Ok(None),
    }
}

fn unpaired(set: &str, unset: &str) -> Error {
    Error::usage(format!("{set} is set but {unset} is not: set both"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup<'a>(pairs: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<String> + 'a {
        move |name| {
            pairs
                .iter()
                .find(|pair| pair.0 == name)
                .map(|pair| pair.1.to_owned())
        }
    }

    #[test]
    fn the_environment_gives_both_or_none() {
        assert!(from_environment(lookup(&[])).unwrap().is_none());
        let both = from_environment(lookup(&[
            (ACCESS_KEY_ID, "key"),
            (SECRET_ACCESS_KEY, "12345678"),
        ]))
        .unwrap();
        assert_eq!(both.unwrap().access_key_id, "key");
        let half = from_environment(lookup(&[(ACCESS_KEY_ID, "key")]))
            .unwrap_err()
            .to_string();
        assert!(half.contains(SECRET_ACCESS_KEY), "{half}");
    }

    #[test]
    fn a_file_can_replace_a_variable_but_setting_both_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        std::fs::write(&path, "a-secret-of-mine\n").unwrap();
        let path = path.to_str().unwrap();
        let pairs = [
            (ACCESS_KEY_ID, "key"),
            ("HAMSTER_SECRET_ACCESS_KEY_FILE", path),
        ];
        let read = from_environment(lookup(&pairs)).unwrap().unwrap();
        assert_eq!(read.secret_access_key.as_str(), "a-secret-of-mine");
        let twice = [
            (SECRET_ACCESS_KEY, "12345678"),
            ("HAMSTER_SECRET_ACCESS_KEY_FILE", path),
        ];
        assert!(from_environment(lookup(&twice)).is_err());
    }

    #[test]
    fn bad_values_are_refused_without_showing_them() {
        let error = Credentials::new("key", Zeroizing::new("short".into()))
            .unwrap_err()
            .to_string();
        assert!(!error.contains("short"), "{error}");
        assert!(Credentials::new("k y", Zeroizing::new("12345678".into())).is_err());
    }

    #[test]
    fn quickstart_makes_a_credential_once_and_debug_hides_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        let first = quickstart(dir.path()).unwrap();
        let second = quickstart(dir.path()).unwrap();
        assert_eq!(first.access_key_id, second.access_key_id);
        assert_eq!(first.secret_access_key, second.secret_access_key);
        assert_eq!(
            (first.access_key_id.len(), first.secret_access_key.len()),
            (20, 40)
        );
        assert!(!format!("{first:?}").contains(first.secret_access_key.as_str()));
        let path = dir.path().join(QUICKSTART_FILE);
        assert!(files::read(&path, Secrecy::Secret).is_ok());
    }

    /// Covers rows of the recovery table in `data_dir/mod.rs`.
    #[test]
    fn a_quickstart_file_is_made_when_missing_and_refused_when_damaged() {
        let first = "HAMSTER_ACCESS_KEY_ID=AKEY\n";
        let cases: &[(&str, &str, Option<String>, bool)] = &[
            ("D9: no `quickstart.env`", QUICKSTART_FILE, None, true),
            (
                "D10: `quickstart.env.new`",
                "quickstart.env.new",
                Some("HAMSTER_ACC".to_owned()),
                true,
            ),
            (
                "D11: `quickstart.env`, empty",
                QUICKSTART_FILE,
                Some(String::new()),
                false,
            ),
            (
                "cut after a line",
                QUICKSTART_FILE,
                Some(first.to_owned()),
                false,
            ),
            (
                "cut in the secret",
                QUICKSTART_FILE,
                Some(format!("{first}HAMSTER_SECRET_ACCESS_KEY=abc")),
                false,
            ),
            (
                "changed",
                QUICKSTART_FILE,
                Some("H\u{0}MSTER_ACCESS_KEY_ID=AKEY".to_owned()),
                false,
            ),
        ];
        for (row, name, text, made) in cases {
            let dir = tempfile::tempdir().unwrap();
            if let Some(text) = text {
                files::create_secret(&dir.path().join(name), text.as_bytes()).unwrap();
            }
            match quickstart(dir.path()) {
                Ok(credentials) => {
                    assert!(*made, "{row}");
                    let again = quickstart(dir.path()).unwrap();
                    assert_eq!(
                        credentials.secret_access_key, again.secret_access_key,
                        "{row}"
                    );
                }
                Err(error) => {
                    let line = error.to_string();
                    let words = ["quickstart.env", "remove it to make a new credential"];
                    assert!(
                        !made && words.iter().all(|word| line.contains(word)),
                        "{row}: {line}"
                    );
                    assert_eq!(error.exit_code(), 3, "{row}");
                }
            }
        }
    }
}
