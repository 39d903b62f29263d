//! `hamster damaged`: lists the objects that are unavailable or lost.

use hamster_node::admin::api::{DamagedObject, DamagedRequest, DamagedSet, ListDamaged};
use hamster_node::error::Result;
use hamster_node::health::report::json_name;
use hamster_node::text::{counted, quoted};

use crate::cli::Out;
use crate::cli::remote::Remote;

/// The flags of `damaged`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    /// Maximum number of objects to list
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: usize,
}

/// Prints one line for each object version or open upload.
pub fn run(Flags { remote, limit }: Flags, out: Out<'_>) -> Result<()> {
    let mut damaged_objects = DamagedSet::default();
    let mut cursor = Vec::new();
    let mut unverified_drives = 0;
    loop {
        let page = remote.call::<ListDamaged>(&DamagedRequest { cursor })?;
        for object in page.objects {
            damaged_objects.add(object);
        }

        unverified_drives = unverified_drives.max(page.unverified_drives);
        cursor = page.cursor;
        if cursor.is_empty() || damaged_objects.count() > limit {
            break;
        }
    }

    let truncated = damaged_objects.count() > limit;
    let mut objects = damaged_objects.into_objects();
    objects.truncate(limit);

    let mut lines: Vec<String> = objects.iter().map(line).collect();
    if objects.iter().any(|object| object.is_shared) {
        lines.push(
            "shared objects have the same bytes on the drives, so one cannot be restored from \
             another: a copy within the cluster adds no redundancy"
                .to_owned(),
        );
    }
    if truncated {
        lines.push(format!(
            "more than {limit} objects are damaged: raise --limit to list them all"
        ));
    }

    if unverified_drives > 0 {
        lines.push(format!(
            "the list may be incomplete, because the shards on {} are not verified: repeat \
             the command when `hamster status` shows no unverified or corrupting drive",
            counted(unverified_drives, "drive")
        ));
    } else if objects.is_empty() && !truncated {
        lines.push("no object is unavailable or lost".to_owned());
    }

    let report = serde_json::json!({
        "objects": objects,
        "truncated": truncated,
        "unverified_drives": unverified_drives,
    });
    remote.print(out, &report, &lines.join("\n"))
}

/// Formats one object. The key is quoted, because clients choose it and it may hold control
/// characters.
fn line(object: &DamagedObject) -> String {
    let id = match (&object.version, &object.upload_id) {
        (Some(version), _) => format!("version {version}"),
        (None, Some(upload)) => format!("upload {upload}"),
        (None, None) => {
            "in the history only: `hamster history BUCKET --purge KEY` erases it".to_owned()
        }
    };
    let mark = if object.is_shared { "  (shared)" } else { "" };
    format!(
        "{:<11}  {}  {}  {id}{mark}",
        json_name(object.state),
        object.bucket,
        quoted(&object.key)
    )
}
