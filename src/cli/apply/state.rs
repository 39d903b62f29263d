//! Reads the cluster's current state of everything that a file can declare.

use std::collections::BTreeMap;

use hamster_node::admin::api::{
    BucketReport, BucketRequest, Empty, GetStatus, KeyReport, ListTargets, PrefixReport,
    ShowBucket, StatusRequest, TargetReport, Tune, TuneRequest, UsageReport,
};
use hamster_node::error::{Error, Result};

use super::file::File;
use crate::cli::access::{key, quota};
use crate::cli::remote::Remote;

/// The records of a cluster, by name. The default is a new cluster.
#[derive(Default)]
pub struct State {
    pub is_encrypted: bool,
    /// The history window of a new bucket that does not declare one, in seconds.
    pub default_history_s: u64,
    /// The buckets that were requested. Other buckets are not read.
    pub buckets: BTreeMap<String, BucketReport>,
    /// The buckets that were requested but could not be read, for example because they were being deleted.
    pub unreadable_buckets: BTreeMap<String, Error>,
    /// The usage and quotas by bucket name. This includes quotas for names that have no bucket.
    pub usage: BTreeMap<String, UsageReport>,
    /// The tenants and folders that are tracked.
    pub prefixes: BTreeMap<String, PrefixReport>,
    pub keys: BTreeMap<String, KeyReport>,
    pub targets: BTreeMap<String, TargetReport>,
}

impl State {
    /// Reads the state with the buckets that the files declare.
    pub fn for_files(remote: &Remote, files: &[File]) -> Result<State> {
        State::read(remote, |name| {
            files
                .iter()
                .any(|file| file.contents.buckets.contains_key(name))
        })
    }

    /// Reads the state from a node, which needs a quorum. `is_wanted` selects the buckets whose settings are read, at
    /// one call per bucket.
    pub fn read(remote: &Remote, is_wanted: impl Fn(&str) -> bool) -> Result<State> {
        let mut state = State::default();
        for usage in quota::all_usage(remote)?.buckets {
            let name = usage.bucket.clone();
            if !usage.is_absent && is_wanted(&name) {
                match remote.call::<ShowBucket>(&BucketRequest { name: name.clone() }) {
                    Ok(bucket) => drop(state.buckets.insert(name.clone(), bucket)),
                    Err(error @ Error::Failed(_)) => {
                        drop(state.unreadable_buckets.insert(name.clone(), error))
                    }
                    Err(error) => return Err(error),
                }
            }
            state.usage.insert(name, usage);
        }

        for report in quota::all_prefixes(remote)? {
            state.prefixes.insert(report.prefix.clone(), report);
        }
        for key in key::all_keys(remote)?.keys {
            state.keys.insert(key.name.clone(), key);
        }
        for target in remote.call::<ListTargets>(&Empty {})?.targets {
            state.targets.insert(target.name.clone(), target);
        }

        let status = remote.call::<GetStatus>(&StatusRequest { local_only: true })?;
        state.is_encrypted = status.encryption.is_some();
        let settings = remote.call::<Tune>(&TuneRequest::default())?;
        state.default_history_s = settings.default_history_s.unwrap_or(0);
        Ok(state)
    }
}
