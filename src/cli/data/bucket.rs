//! `hamster bucket`: creates, lists, shows and deletes buckets.

use hamster_node::admin::api::{
    BucketRequest, BucketSetting, ChangeBucket, ChangeQuota, CreateBucket, DeleteBucket, NewBucket,
    QuotaRequest, SettingRequest, ShowBucket, VERSIONING_ENABLED,
};
use hamster_node::error::Result;
use raft::state::record::StorageClass;

use crate::cli::access::quota;
use crate::cli::remote::Remote;
use crate::cli::values::parse_bucket;
use crate::cli::{Out, apply};

/// The flags of `bucket`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create a bucket
    Create {
        /// Name of the bucket
        #[arg(value_parser = parse_bucket)]
        name: String,
        /// Keep the versions that are replaced or deleted
        #[arg(long)]
        versioning: bool,
        /// Turn on Object Lock and versioning; neither can be turned off again
        #[arg(long)]
        object_lock: bool,
        /// Storage class of objects that are written without one: EXPRESS_ONEZONE keeps them on
        /// SSDs, and STANDARD_IA on hard drives
        #[arg(long, value_name = "CLASS", value_parser = StorageClass::ALL.map(StorageClass::name))]
        storage_class: Option<String>,
    },
    /// List the buckets with their usage
    List,
    /// Show a bucket's usage, and its settings as `hamster apply` takes them
    Show {
        /// Name of the bucket
        name: String,
    },
    /// Delete an empty bucket, and abort its multipart uploads
    Delete {
        /// Name of the bucket
        name: String,
    },
}

/// Runs the action and prints its result.
pub fn run(Flags { remote, action }: Flags, out: Out<'_>) -> Result<()> {
    match action {
        Action::Create {
            name,
            versioning,
            object_lock,
            storage_class,
        } => {
            remote.call::<CreateBucket>(&NewBucket {
                name: name.clone(),
                object_lock,
            })?;
            let versioning = versioning.then(|| VERSIONING_ENABLED.to_owned());
            for (setting, document) in [
                (BucketSetting::Versioning, versioning),
                (BucketSetting::StorageClass, storage_class),
            ] {
                if let Some(document) = document {
                    remote.call::<ChangeBucket>(&SettingRequest {
                        bucket: name.clone(),
                        setting: setting.name().to_owned(),
                        document,
                        dry_run: false,
                    })?;
                }
            }
            let text = format!("created the bucket {name}");
            remote.print(out, &serde_json::json!({ "created": name }), &text)
        }
        Action::List => {
            let mut listing = quota::all_usage(&remote)?;
            listing.buckets.retain(|bucket| !bucket.is_absent);
            remote.print(out, &listing, &quota::table(&listing.buckets))
        }
        Action::Show { name } => show(&remote, name, out),
        Action::Delete { name } => {
            remote.call::<DeleteBucket>(&BucketRequest { name: name.clone() })?;
            let text = format!("deleted the bucket {name}");
            remote.print(out, &serde_json::json!({ "deleted": name }), &text)
        }
    }
}

fn show(remote: &Remote, name: String, out: Out<'_>) -> Result<()> {
    let bucket = remote.call::<ShowBucket>(&BucketRequest { name: name.clone() })?;
    let usage = remote.call::<ChangeQuota>(&QuotaRequest {
        bucket: name,
        ..QuotaRequest::default()
    })?;
    let text = format!(
        "{}\n\n# Created {}\n{}",
        quota::table(std::slice::from_ref(&usage)).trim_end(),
        bucket.created,
        apply::export::bucket_text(&bucket, &usage)?
    );
    remote.print(
        out,
        &serde_json::json!({"bucket": bucket, "usage": usage}),
        &text,
    )
}
