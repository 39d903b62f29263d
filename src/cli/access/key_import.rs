//! `hamster key import-minio`: creates keys for the accounts in MinIO's IAM export.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use engine::io::unix_ms;
use hamster_node::admin::api::{
    CreateKey, DeclaredKey, KeyCredentials, KeyReport, KeyRequest, Permissions, ReconcileKey,
    RevokeKey, RevokeRequest, key_name_for_minio,
};
use hamster_node::config::credentials::Credentials;
use hamster_node::data_dir::files;
use hamster_node::error::{Error, Result, note};
use hamster_node::minio::export::{Account, Export, Omission, PlannedKey};
use hamster_node::minio::{GENERAL_DIFFERENCES, Rename};
use hamster_node::text::counted;
use s3::http::time::iso8601_string;
use s3::iam::policy::{Holder, Policy};
use serde::Serialize;

use super::key;
use crate::cli::Out;
use crate::cli::remote::{Remote, admin_key};
use crate::cli::values::parse_bucket;

/// The flags of `key import-minio`.
#[derive(clap::Args)]
pub struct Flags {
    /// Archive from `mc admin cluster iam export`
    #[arg(value_name = "FILE")]
    archive: PathBuf,
    /// Name of MinIO's root user, to import its service accounts too
    #[arg(long, value_name = "NAME")]
    root_user: Option<String>,
    /// Old and new name of a bucket that was imported with --to-bucket; repeatable
    #[arg(long, value_name = "OLD=NEW", value_parser = parse_rename)]
    rename: Vec<Rename>,
    /// Revoke and recreate each existing key that has the access key id of an imported account
    #[arg(long)]
    replace: bool,
    /// Accept credentials that were revoked or replaced in this cluster
    #[arg(long)]
    revive: bool,
    /// Change nothing, and show what would be done; with --json, show the policies too
    #[arg(long)]
    dry_run: bool,
}

fn parse_rename(text: &str) -> std::result::Result<Rename, &'static str> {
    let (old, new) = text.split_once('=').ok_or("expected OLD=NEW")?;
    Ok(Rename {
        old: old.to_owned(),
        new: parse_bucket(new)?,
    })
}

/// The result of importing an account.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Created,
    Replaced,
    /// The account's key already exists with the same permissions and state. Secrets cannot be compared.
    Exists,
    Expired,
    Failed,
}

#[derive(Serialize)]
struct AccountReport {
    access_key_id: String,
    parent: Option<String>,
    outcome: Outcome,
    /// The name of the account's key in Hamster.
    name: Option<String>,
    is_disabled: bool,
    policy: Option<String>,
    /// How the key behaves differently from the account in MinIO, and the cause of any failure.
    notes: Vec<String>,
}

#[derive(Serialize)]
struct Report {
    is_dry_run: bool,
    accounts: Vec<AccountReport>,
    /// The names of Hamster's keys that are not in the export.
    other_keys: Vec<String>,
    general_differences: &'static [&'static str],
}

/// Imports the accounts, and prints a line for each.
pub fn run(remote: &Remote, flags: &Flags, out: Out<'_>) -> Result<()> {
    let new_names: BTreeSet<&str> = flags
        .rename
        .iter()
        .map(|rename| rename.new.as_str())
        .collect();
    if new_names.len() < flags.rename.len() {
        return Err(Error::usage(
            "--rename gives two buckets the same name, so the users of each would get the objects \
             of both: write their policies by hand",
        ));
    }

    let path = &flags.archive;
    let file = std::fs::File::open(path).map_err(|error| files::cannot("read", path, &error))?;
    let export = Export::read(file, flags.rename.clone()).map_err(|why| {
        Error::failed(format!(
            "cannot read {} ({why}): give the archive that `mc admin cluster iam export` writes",
            path.display()
        ))
    })?;

    for rename in flags
        .rename
        .iter()
        .filter(|rename| !export.names_bucket(&rename.old))
    {
        note(format_args!(
            "warning: no policy refers to the bucket {} that --rename gives: check its spelling",
            rename.old
        ));
    }

    let mut existing = BTreeMap::new();
    for key in key::all_keys(remote)?.keys {
        existing.insert(key.name.clone(), key);
    }
    let own_id = match remote.connection.endpoint {
        Some(_) => Some(admin_key("--endpoint")?.access_key_id),
        None => None,
    };
    let importer = KeyImporter {
        remote,
        flags,
        own_id,
        existing,
    };

    let accounts = export.accounts(flags.root_user.as_deref(), unix_ms());
    let mut report = Report {
        is_dry_run: flags.dry_run,
        accounts: Vec::new(),
        other_keys: importer.unrelated_keys(&accounts),
        general_differences: &GENERAL_DIFFERENCES,
    };

    let mut outage = None;
    for account in accounts {
        let account = importer.import(account);
        let has_failed = account.outcome == Outcome::Failed;
        report.accounts.push(account);
        // Stop if the cluster no longer responds, because each further account would wait for its own timeout. The
        // listing serves only as a probe: "~" sorts after all names, so its page is empty.
        if has_failed && let Err(error) = key::keys_after(remote, "~") {
            outage = Some(error);
            break;
        }
    }

    remote.print(out, &report, &report.describe())?;
    if let Some(error) = outage {
        return Err(Error::failed(format!(
            "the import has stopped ({error}): run it again to resume"
        )));
    }
    match report.count(Outcome::Failed) {
        0 => Ok(()),
        count => Err(Error::failed(format!(
            "cannot import {}: correct the causes above, and run the command again",
            counted(count, "account")
        ))),
    }
}

struct KeyImporter<'a> {
    remote: &'a Remote,
    flags: &'a Flags,
    /// The access key id that signs the calls to an `--endpoint`.
    own_id: Option<String>,
    /// Hamster's keys before the import, by name.
    existing: BTreeMap<String, KeyReport>,
}

impl KeyImporter<'_> {
    /// Returns the names of the existing keys that belong to none of the accounts.
    fn unrelated_keys(&self, accounts: &[Account]) -> Vec<String> {
        let ids: BTreeSet<&str> = accounts.iter().map(|account| account.id.as_str()).collect();
        let is_in_export = |key: &KeyReport| {
            key.access_key_id
                .as_deref()
                .is_some_and(|id| ids.contains(id))
        };
        let others = self.existing.values().filter(|key| !is_in_export(key));
        others.map(|key| key.name.clone()).collect()
    }

    fn key_with_id(&self, id: &str) -> Option<&KeyReport> {
        self.existing
            .values()
            .find(|key| key.access_key_id.as_deref() == Some(id))
    }

    fn import(&self, Account { id, parent, plan }: Account) -> AccountReport {
        let earlier_key = self.key_with_id(&id);
        let name = earlier_key.map_or_else(
            || key_name_for_minio(&id, parent.as_deref()),
            |key| key.name.clone(),
        );
        let mut report = AccountReport {
            access_key_id: id.clone(),
            parent,
            outcome: Outcome::Failed,
            name: None,
            is_disabled: false,
            policy: None,
            notes: Vec::new(),
        };

        match plan {
            Err(Omission::Expired) => match self.revoke_expired_key(earlier_key) {
                Ok(()) => report.outcome = Outcome::Expired,
                Err(error) => report.notes.push(error.to_string()),
            },
            Err(Omission::Untranslatable(why)) => report.notes.push(why),
            Ok(plan) => {
                match self.store(&name, &id, &plan) {
                    Ok(outcome) => report.outcome = outcome,
                    Err(error) => report.notes.push(error.to_string()),
                }
                report.name = Some(name);
                report.is_disabled = plan.is_disabled;
                report.policy = plan.policy;
                report.notes.extend(plan.differences);
            }
        }

        if let Some(key) = earlier_key
            && report.outcome == Outcome::Failed
            && !key.is_disabled()
        {
            report.notes.push(self.suspend(key));
        }
        report
    }

    /// Disables a key that could not be replaced, because its permissions may be out of date. Returns a note that says
    /// whether the key was disabled.
    fn suspend(&self, key: &KeyReport) -> String {
        let name = &key.name;
        if !self.flags.replace || key.access_key_id == self.own_id {
            return format!("the key {name} keeps its earlier rights");
        }

        if !self.flags.dry_run
            && let Err(error) = key::disable(self.remote, name.clone())
        {
            return format!(
                "cannot disable the key {name}, which may keep its earlier rights: {error}"
            );
        }
        format!("the key {name} is disabled, because its rights may be out of date")
    }

    /// Revokes the key of an expired account, if an earlier import created that key and it still works.
    fn revoke_expired_key(&self, key: Option<&KeyReport>) -> Result<()> {
        let Some(key) = key.filter(|key| !key.is_expired() && !key.is_disabled()) else {
            return Ok(());
        };

        if !self.flags.replace || key.access_key_id == self.own_id {
            return Err(Error::failed(
                "the account has expired at MinIO, but its key in Hamster has not: revoke that key, or give \
                 --replace",
            ));
        }

        if !self.flags.dry_run {
            self.remote
                .call::<RevokeKey>(&RevokeRequest::of(&key.name))?;
        }
        Ok(())
    }

    /// Creates the key of an account, or replaces it with `--replace`. A dry run makes only the checks.
    fn store(&self, name: &str, id: &str, plan: &PlannedKey) -> Result<Outcome> {
        validate(id, plan)?;
        let outcome = match self.existing.get(name) {
            None => Outcome::Created,
            Some(key) if key.access_key_id.as_deref() != Some(id) => {
                return Err(Error::failed(format!(
                    "the key {name} exists with another access key id: revoke it when it is no longer needed"
                )));
            }
            Some(_) if self.flags.replace && self.own_id.as_deref() == Some(id) => {
                return Err(Error::failed(
                    "its key cannot be replaced, because this command is using it: use another admin key",
                ));
            }
            Some(_) if self.flags.replace => Outcome::Replaced,
            Some(key) if is_as_planned(key, plan) => return Ok(Outcome::Exists),
            Some(_) => {
                return Err(Error::failed(
                    "its key already exists with different permissions, state or expiry: give --replace",
                ));
            }
        };

        let mut request = request(name, id, plan, self.flags.revive);

        // Replacing a key revokes its credentials. If the new key has the same credentials, it must therefore revive
        // them.
        if outcome == Outcome::Replaced {
            request.revive |= self.check_replacement(&request)?;
        }
        if self.flags.dry_run {
            return Ok(outcome);
        }

        if outcome == Outcome::Replaced {
            self.remote.call::<RevokeKey>(&RevokeRequest {
                successor: request.pair.clone(),
                ..RevokeRequest::of(name)
            })?;
        }
        let key = self.remote.call::<CreateKey>(&request)?;

        // A node of an earlier version ignores `is_disabled`, and has created a key that works.
        if plan.is_disabled && !key.is_disabled() {
            self.remote.call::<RevokeKey>(&RevokeRequest::of(name))?;
            return Err(Error::failed(
                "the node cannot disable a key: finish the upgrade",
            ));
        }
        Ok(outcome)
    }

    /// Fails if the replacement credentials were revoked, so that the key is not revoked when it cannot be created
    /// again. Returns whether the key already has these credentials.
    fn check_replacement(&self, request: &KeyRequest) -> Result<bool> {
        let key = KeyRequest {
            name: request.name.clone(),
            pair: request.pair.clone(),
            revive: request.revive,
            ..KeyRequest::default()
        };
        let check = DeclaredKey { key, dry_run: true };
        Ok(self.remote.call::<ReconcileKey>(&check)?.fields.is_empty())
    }
}

/// Checks for credentials and policies that the cluster would reject. A dry run can then report them, and no key is
/// revoked whose replacement would fail.
fn validate(id: &str, plan: &PlannedKey) -> Result<()> {
    if Credentials::new(id, plan.secret.clone()).is_err() {
        return Err(Error::failed(
            "Hamster needs an access key id of 3 to 128 letters, digits and _-.@+/, and a secret \
             of 8 to 128 bytes: give the application a new key",
        ));
    }

    if let Some(policy) = &plan.policy {
        Policy::parse(policy, Holder::Key).map_err(|why| {
            Error::failed(format!(
                "its translated policy is not valid ({why}): import it by hand \
                 with `hamster key import`"
            ))
        })?;
    }
    Ok(())
}

fn is_as_planned(key: &KeyReport, plan: &PlannedKey) -> bool {
    let has_other_rights = key.read_only_admin || !key.read.is_empty() || !key.write.is_empty();
    !has_other_rights
        && key.admin == plan.is_admin
        && key.policy == plan.policy
        && key.is_disabled() == plan.is_disabled
        && key.expires == plan.expires_ms.map(iso8601_string)
}

fn request(name: &str, id: &str, plan: &PlannedKey, revive: bool) -> KeyRequest {
    KeyRequest {
        name: name.to_owned(),
        permissions: Some(Permissions {
            policy: plan.policy.clone(),
            is_admin: plan.is_admin,
            ..Permissions::default()
        }),
        expires_ms: plan.expires_ms,
        web_identity: None,
        pair: Some(KeyCredentials {
            access_key_id: id.to_owned(),
            secret_access_key: plan.secret.as_str().into(),
        }),
        is_disabled: plan.is_disabled.then_some(true),
        revive,
    }
}

impl Report {
    fn count(&self, outcome: Outcome) -> u64 {
        self.accounts
            .iter()
            .filter(|account| account.outcome == outcome)
            .count() as u64
    }

    fn describe(&self) -> String {
        let mut lines = Vec::new();
        for account in &self.accounts {
            lines.push(account.describe());
            lines.extend(account.notes.iter().map(|note| format!("         {note}")));
        }

        if !self.other_keys.is_empty() {
            lines.push(format!(
                "These keys are not in the export, and are kept; revoke those whose users were deleted: {}",
                self.other_keys.join(", ")
            ));
        }

        lines.push("For all keys:".to_owned());
        lines.extend(
            self.general_differences
                .iter()
                .map(|note| format!("         {note}")),
        );

        lines.push(format!(
            "{} created, {} replaced, {} existing, {} expired, {} failed",
            self.count(Outcome::Created),
            self.count(Outcome::Replaced),
            self.count(Outcome::Exists),
            self.count(Outcome::Expired),
            self.count(Outcome::Failed)
        ));
        if self.count(Outcome::Exists) > 0 {
            lines.push(
                "The secrets of existing keys were not compared: if one has changed, give \
                 --replace."
                    .to_owned(),
            );
        }
        if self.is_dry_run {
            lines.push("This was a dry run: nothing was changed.".to_owned());
        }

        // Names come from another server, and must not control the terminal.
        let printable: Vec<String> = lines
            .iter()
            .map(|line| line.replace(char::is_control, "?"))
            .collect();
        printable.join("\n")
    }
}

impl AccountReport {
    fn describe(&self) -> String {
        let label = match self.outcome {
            Outcome::Created => "created",
            Outcome::Replaced => "replaced",
            Outcome::Exists => "exists",
            Outcome::Expired => "expired",
            Outcome::Failed => "FAILED",
        };

        let mut line = format!("{label:<9}{}", self.access_key_id);
        if let Some(name) = &self.name
            && *name != self.access_key_id
        {
            line += &format!(" as the key {name}");
        }
        if let Some(parent) = &self.parent {
            line += &format!(", a service account of {parent}");
        }
        if self.is_disabled {
            line += " (disabled)";
        }
        line
    }
}
