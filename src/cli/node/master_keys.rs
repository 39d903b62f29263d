//! The flags that specify the master keys of a node.

use std::path::PathBuf;

use hamster_node::config::master_keys::KeySource;

/// The sources of the current master key and of the next one.
#[derive(clap::Args)]
#[command(next_help_heading = "Encryption")]
pub struct KeyFlags {
    /// File with the master key: 32 bytes, raw, in hexadecimal or in base64
    #[arg(long, value_name = "FILE", group = "master")]
    master_key_file: Option<PathBuf>,
    /// Shell command that prints the master key
    #[arg(long, value_name = "COMMAND", group = "master")]
    master_key_command: Option<String>,
    /// File with a passphrase to derive the master key from
    #[arg(long, value_name = "FILE", group = "master")]
    master_passphrase_file: Option<PathBuf>,
    /// File with the next master key, for `hamster rotate-key`
    #[arg(long, value_name = "FILE", group = "next", requires = "master")]
    new_master_key_file: Option<PathBuf>,
    /// Shell command that prints the next master key
    #[arg(long, value_name = "COMMAND", group = "next", requires = "master")]
    new_master_key_command: Option<String>,
    /// File with a passphrase to derive the next master key from
    #[arg(long, value_name = "FILE", group = "next", requires = "master")]
    new_master_passphrase_file: Option<PathBuf>,
}

impl KeyFlags {
    /// Returns the source of the current key, then the source of the next key.
    pub fn sources(&self) -> Vec<KeySource> {
        // The groups of the flags allow at most one source for each key.
        let sources = [
            self.master_key_file.clone().map(KeySource::File),
            self.master_key_command.clone().map(KeySource::Command),
            self.master_passphrase_file
                .clone()
                .map(KeySource::Passphrase),
            self.new_master_key_file.clone().map(KeySource::File),
            self.new_master_key_command.clone().map(KeySource::Command),
            self.new_master_passphrase_file
                .clone()
                .map(KeySource::Passphrase),
        ];
        sources.into_iter().flatten().collect()
    }
}
