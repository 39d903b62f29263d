//! Reads the metadata store of version 0.3: a fjall database with a journal and two keyspaces.
//!
//! The old store's files are in the same directory as those of [`super::DiskKv`], and are kept for as long as the
//! upgrade can be rolled back.

use std::path::{Path, PathBuf};

use fjall::{Database, Keyspace, KeyspaceCreateOptions};

use super::Kv;
use crate::state::key::APPLIED;
use crate::{Error, Result};

/// The file by which fjall recognises a database.
const MARKER: &str = "version";

/// Whether a directory holds such a store.
pub fn exists(directory: &Path) -> bool {
    directory.join(MARKER).exists()
}

/// Lists the store's files and directories, in the order in which to remove them.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut journals = engine::io::read_dir(directory)?;
    journals.retain(|path| path.extension().is_some_and(|extension| extension == "jnl"));
    let others = [MARKER, "keyspaces", "lock"].map(|name| directory.join(name));
    Ok(others.into_iter().chain(journals).collect())
}

/// Replaces the rows of `target` with the rows of the old store in `directory`. A damaged journal loses rows without an
/// error, so the caller must recount the rows.
pub fn convert(directory: &Path, target: &impl Kv) -> Result<()> {
    let database = Database::builder(directory).open().map_err(damaged)?;
    let keyspaces = current_keyspaces(&database)?;

    let mut last_key = Vec::new();
    let mut rows = keyspaces
        .iter()
        .flat_map(Keyspace::iter)
        .map(|row| {
            let (key, value) = row.into_inner().map_err(damaged)?;
            if key[..] <= last_key[..] {
                return Err(damaged("its keys are out of order"));
            }
            key[..].clone_into(&mut last_key);
            Ok((key.to_vec(), value.to_vec()))
        })
        .filter(|row| !row.as_ref().is_ok_and(|(_, value)| value.is_empty()));

    target.replace(&mut rows)
}

/// Returns the latest pair of keyspaces that has an applied state, in the order of their keys.
fn current_keyspaces(database: &Database) -> Result<Vec<Keyspace>> {
    let names = database.list_keyspace_names();
    // The suffix is empty, or a hyphen and a number.
    let mut suffixes: Vec<&str> = names
        .iter()
        .filter_map(|name| name.strip_prefix("others"))
        .collect();
    suffixes.sort_by_key(|suffix| (suffix.len(), *suffix));

    for suffix in suffixes.into_iter().rev() {
        let open = |name| {
            let name = format!("{name}{suffix}");
            let opened = database.keyspace(&name, KeyspaceCreateOptions::default);
            opened.map_err(damaged)
        };
        let others = open("others")?;
        if others.contains_key(APPLIED).map_err(damaged)? {
            return Ok(vec![others, open("versions")?]);
        }
    }
    Ok(Vec::new())
}

fn damaged(cause: impl std::fmt::Display) -> Error {
    Error::StoreDamaged(format!("in the files of version 0.3: {cause}"))
}
