//! Keeps root from creating files, in a data directory or on a drive, that the node's own user cannot open.
//!
//! A short-lived command that runs as root switches to the node's user. A node that is started as root refuses to run
//! instead. By switching, it would lose privileges that its flags may need, and the operator has probably bypassed the
//! service by mistake.

use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::{IDENTITY_DIR, drives, files};
use crate::error::{Error, Result, note};

/// The user to whom a node's files belong.
pub(super) struct Owner {
    uid: u32,
    gid: u32,
    /// The file from which the owner was read.
    path: PathBuf,
}

impl Owner {
    /// Returns the owner of a file; `None` if the file cannot be examined. The error is then reported when the file is
    /// first used.
    pub(super) fn of(path: &Path) -> Option<Owner> {
        let metadata = path.metadata().ok()?;
        Some(Owner {
            uid: metadata.uid(),
            gid: metadata.gid(),
            path: path.to_owned(),
        })
    }

    fn is_root(&self) -> bool {
        self.uid == 0
    }
}

/// Returns the node's user if this process is root and that user is not.
fn other_user(data_dir: &Path, drive_paths: &[PathBuf]) -> Option<Owner> {
    if !geteuid().is_root() {
        return None;
    }

    // The owner of the identity takes precedence, because a node that has always run as root may be in another user's
    // directory.
    if let Some(owner) = Owner::of(&data_dir.join(IDENTITY_DIR)) {
        return (!owner.is_root()).then_some(owner);
    }

    Owner::of(data_dir)
        .into_iter()
        .chain(drives::marker_owners(drive_paths))
        .find(|owner| !owner.is_root())
}

/// Checks that this process is not root, or that the node with this data directory and these drives belongs to root.
///
/// # Errors
/// Fails if this process is root, and the node belongs to another user.
pub fn refuse_root(data_dir: &Path, drive_paths: &[PathBuf]) -> Result<()> {
    let Some(Owner { uid, path, .. }) = other_user(data_dir, drive_paths) else {
        return Ok(());
    };
    Err(Error::refused(format!(
        "cannot run as root, because {} belongs to the user {uid}, who could not open the files \
         that root would create: run as that user (`systemctl start hamster` or `runuser -u USER \
         --`), or give the node to root with `chown -R 0 {}` and the same command for each drive",
        path.display(),
        data_dir.display()
    )))
}

/// If this process is root and the node belongs to another user, switches to that user permanently.
///
/// The change affects only the calling thread and threads that it starts later. Open any file that
/// only root may read before calling this.
///
/// # Errors
/// Fails if the system rejects the change, if a missing data directory cannot be created, or if the data directory
/// belongs to root.
pub fn become_owner(data_dir: &Path, drive_paths: &[PathBuf]) -> Result<()> {
    let Some(owner) = other_user(data_dir, drive_paths) else {
        note_new_directory_of_root(data_dir);
        return Ok(());
    };

    // A new mount point belongs to root. Do not change its owner automatically. The path may lead through a symlink
    // that the node's user controls, who could then become the owner of any directory.
    if Owner::of(data_dir).is_some_and(|owner| owner.is_root())
        && !data_dir.join(IDENTITY_DIR).exists()
    {
        return Err(Error::refused(format!(
            "cannot use {directory}, because it belongs to root, while {path} belongs to the user \
             {uid}: run `chown {uid} {directory}`",
            directory = data_dir.display(),
            path = owner.path.display(),
            uid = owner.uid
        )));
    }

    // The data directory is lost, but the drives have survived. Create it as root, because the user may be unable to
    // write its parent.
    if !data_dir.exists() {
        create_for(&owner, data_dir)
            .map_err(|error| files::cannot("create the directory", data_dir, &error))?;
    }

    let path = owner.path.display();
    switch_to(&owner).map_err(|error| {
        Error::refused(format!(
            "cannot become the user {}, who owns {path} ({error}): run the command as that user",
            owner.uid
        ))
    })?;
    note(format_args!(
        "running as the user {}, who owns {path}",
        owner.uid
    ));
    Ok(())
}

/// Prints a note if root is about to create the data directory in a directory of another user, who
/// may be meant to run the node.
fn note_new_directory_of_root(data_dir: &Path) {
    if !geteuid().is_root() || data_dir.exists() {
        return;
    }
    let Some(parent) = data_dir.ancestors().find_map(Owner::of) else {
        return;
    };
    if !parent.is_root() {
        note(format_args!(
            "{directory} will belong to root; if the node should run as the user {uid}, run `chown \
             -R {uid} {directory}` afterwards",
            directory = data_dir.display(),
            uid = parent.uid
        ));
    }
}

fn create_for(owner: &Owner, directory: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().mode(0o700).create(directory)?;
    lchown(directory, Some(owner.uid), Some(owner.gid))
}

fn switch_to(owner: &Owner) -> io::Result<()> {
    let gid = Gid::from_raw(owner.gid);
    let uid = Uid::from_raw(owner.uid);
    // Change the groups first, because only root may change them.
    set_thread_groups(&[])?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}
