//! `hamster backup`: writes a backup of the metadata to a file.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::Duration;

use hamster_node::admin::api::{BackupRequest, ReadBackup};
use hamster_node::data_dir::files;
use hamster_node::error::{Error, Result};
use hamster_node::recovery::BackupFile;
use hamster_node::text::{bytes, counted};

use crate::cli::Out;
use crate::cli::remote::Remote;

/// The interval at which the export is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The flags of `backup`.
#[derive(clap::Args)]
pub struct Flags {
    /// File to write; an existing backup is replaced only once the new one is complete
    file: PathBuf,
    #[command(flatten)]
    remote: Remote,
}

/// Fetches the backup into a temporary file, verifies it, and renames it.
pub fn run(Flags { file, remote }: &Flags, out: Out<'_>) -> Result<()> {
    // The final rename would replace a device or a pipe, such as /dev/stdout.
    if file
        .symlink_metadata()
        .is_ok_and(|metadata| !metadata.is_file())
    {
        return Err(Error::usage(format!(
            "{} is not a regular file: choose another path for the backup",
            file.display()
        )));
    }

    // Verify the backup under a temporary name, so that a failure never destroys an earlier backup.
    let mut partial_file = file.as_os_str().to_owned();
    partial_file.push(format!(".{}.partial", std::process::id()));
    let partial_file = PathBuf::from(partial_file);
    let verified = fetch(remote, &partial_file).and_then(|size| {
        let (_, summary) = BackupFile::open(&partial_file)?.read()?;
        Ok((size, summary))
    });
    if verified.is_err() {
        files::remove(&partial_file)?;
    }
    let (size, summary) = verified?;
    files::rename(&partial_file, file)?;

    let totals = summary.totals;
    let (_, index) = summary.end.unwrap_or_default();
    let report = serde_json::json!({
        "bytes": size,
        "buckets": totals.buckets,
        "objects": totals.objects,
        "log_index": index,
    });

    let buckets = counted(totals.buckets, "bucket");
    let objects = counted(totals.objects, "object");
    let text = format!(
        "wrote {} ({}): the metadata of {buckets} and {objects}, up to log entry {index}",
        file.display(),
        bytes(size)
    );
    remote.print(out, &report, &text)
}

/// Writes a backup to a new file. Returns its size in bytes.
fn fetch(remote: &Remote, path: &Path) -> Result<u64> {
    let failed = |error| files::cannot("write", path, &error);
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(failed)?;

    let mut request = BackupRequest::default();
    loop {
        let chunk = remote.call::<ReadBackup>(&request)?;
        file.write_all(&chunk.bytes).map_err(failed)?;
        request = BackupRequest {
            id: chunk.id,
            offset: request.offset + chunk.bytes.len() as u64,
        };

        if chunk.is_last {
            file.sync_all().map_err(failed)?;
            return Ok(request.offset);
        }
        if chunk.bytes.is_empty() {
            park_timeout(POLL_INTERVAL);
        }
    }
}
