//! `hamster bucket`: creates, lists, shows and deletes buckets.

use hamster_node::admin::api::{
    BucketRequest, BucketSetting, ChangeBucket, ChangeHistory, ChangeQuota, CreateBucket,
    DeleteBucket, HistoryRequest, NewBucket, QuotaRequest, SettingRequest, ShowBucket,
    VERSIONING_ENABLED,
};
use hamster_node::error::{Error, Result};
use raft::state::record::StorageClass;

use crate::cli::access::quota;
use crate::cli::remote::Remote;
use crate::cli::values::{parse_bucket, parse_window, window_text};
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
        /// Keep a history with this window for point-in-time recovery, such as 7d, or off [default: as set by `hamster
        /// tune --default-history`]
        #[arg(long, value_name = "WINDOW", value_parser = parse_window)]
        history: Option<u64>,
        /// Storage class of objects that are written without one: EXPRESS_ONEZONE keeps them on
        /// SSDs, and STANDARD_IA on hard drives
        #[arg(long, value_name = "CLASS", value_parser = StorageClass::ALL.map(StorageClass::name))]
        storage_class: Option<String>,
    },
    /// List the buckets with their usage
    List,
    /// Show a bucket's usage, and its settings in the format of `hamster apply`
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
            history,
            storage_class,
        } => {
            remote.call::<CreateBucket>(&NewBucket {
                name: name.clone(),
                object_lock,
                history_window_s: history,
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
                        ..SettingRequest::default()
                    })?;
                }
            }

            report_creation(&remote, name, history, out)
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

/// Reports a new bucket with its history window, which may come from the cluster's default.
fn report_creation(
    remote: &Remote,
    name: String,
    requested_window_s: Option<u64>,
    out: Out<'_>,
) -> Result<()> {
    let history = remote.call::<ChangeHistory>(&HistoryRequest {
        bucket: name.clone(),
        ..HistoryRequest::default()
    })?;

    if let Some(window_s) = requested_window_s.filter(|window_s| *window_s > history.window_s) {
        return Err(Error::failed(format!(
            "the bucket {name} was created without a history, because the node runs an older \
             version: run `hamster history {name} --window {}`",
            window_text(window_s)
        )));
    }

    let mut text = format!("created the bucket {name}");
    if history.window_s > 0 {
        text += &format!(", with a history of {}", window_text(history.window_s));
    }
    remote.print(out, &serde_json::json!({ "created": name }), &text)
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
