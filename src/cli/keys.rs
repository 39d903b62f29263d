//! The flags that name the master keys of a node.

use std::path::PathBuf;

use crate::config::master_keys::KeySource;

/// See the fields.
#[derive(clap::Args)]
pub struct KeyFlags {
    /// The master key with which the cluster encrypts: 32 bytes, as they are, in hexadecimal or in base64
    #[arg(long, value_name = "FILE", group = "master")]
    master_key_file: Option<PathBuf>,
    /// A shell command that prints the master key
    #[arg(long, value_name = "COMMAND", group = "master")]
    master_key_command: Option<String>,
    /// A file with a passphrase, from which the master key is derived
    #[arg(long, value_name = "FILE", group = "master")]
    master_passphrase_file: Option<PathBuf>,
    /// The next master key, for `hamster rotate-key`
    #[arg(long, value_name = "FILE", group = "next", requires = "master")]
    new_master_key_file: Option<PathBuf>,
    /// A shell command that prints the next master key
    #[arg(long, value_name = "COMMAND", group = "next", requires = "master")]
    new_master_key_command: Option<String>,
    /// A file with the passphrase of the next master key
    #[arg(long, value_name = "FILE", group = "next", requires = "master")]
    new_master_passphrase_file: Option<PathBuf>,
}

impl KeyFlags {
    /// The current key, then the next one.
    pub fn sources(self) -> Vec<KeySource> {
        let source = |file: Option<PathBuf>, command: Option<String>, passphrase: Option<PathBuf>| {
            let command = command.map(KeySource::Command);
            file.map(KeySource::File).or(command).or(passphrase.map(KeySource::Passphrase))
        };
        let current = source(self.master_key_file, self.master_key_command, self.master_passphrase_file);
        let next =
            source(self.new_master_key_file, self.new_master_key_command, self.new_master_passphrase_file);
        current.into_iter().chain(next).collect()
    }
}
