//! `hamster key`: manages access keys and roles.

use std::io::Read;
use std::path::{Path, PathBuf};

use engine::io::unix_ms;
use hamster_node::admin::api::{
    CheckKey, CheckRequest, CreateKey, DeclaredKey, IamReport, KeyCredentials, KeyName, KeyPage,
    KeyReport, KeyRequest, ListKeys, Permissions, ReconcileKey, RevokeKey, RevokeReport,
    RevokeRequest, RotateAccessKey, RotateRequest, ShowKey, UpdateKey,
};
use hamster_node::cluster::CALL_BYTES_MAX;
use hamster_node::data_dir::files;
use hamster_node::error::{Error, Result, note};
use raft::state::record::{ClaimRule, WebIdentity};
use s3::http::time::parse_iso8601_ms;

use super::key_import;
use crate::cli::Out;
use crate::cli::cluster::status::page::Page;
use crate::cli::remote::Remote;
use crate::cli::values::parse_period_ms;

/// The flags of `key`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    remote: Remote,
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create a key and print its secret, or create a role with --oidc-issuer
    Create(Settings),
    /// Create a key from existing credentials
    Import {
        #[command(flatten)]
        settings: Settings,
        /// Access key id
        #[arg(long, value_name = "ID")]
        access_key_id: String,
        /// File with the secret access key; - for standard input
        #[arg(long, value_name = "FILE", default_value = "-")]
        secret_file: PathBuf,
        /// Accept credentials that were revoked or replaced, and restore them to the key if it still exists
        #[arg(long)]
        revive: bool,
    },
    /// Create keys for the users and service accounts in MinIO's IAM export, with their permissions
    ImportMinio(key_import::Flags),
    /// List the keys
    List,
    /// Show a key and its policies
    Show {
        /// Name of the key
        name: String,
    },
    /// Change a key; any permission flag replaces all of the key's permissions
    Update {
        #[command(flatten)]
        settings: Settings,
        /// Remove all of the key's permissions
        #[arg(
            long,
            conflicts_with_all = ["read", "write", "policy", "admin", "read_only_admin"],
            help_heading = "Permissions"
        )]
        no_permissions: bool,
    },
    /// Give a key new credentials; the old ones, their presigned URLs and their sessions stop working
    Rotate {
        /// Name of the key
        name: String,
        /// Keep the old credentials valid for this long, such as 24h
        #[arg(long, value_name = "TIME", value_parser = parse_period_ms)]
        grace: Option<u64>,
    },
    /// Disable a key, its presigned URLs and its sessions
    Disable {
        /// Name of the key
        name: String,
    },
    /// Enable a disabled key
    Enable {
        /// Name of the key
        name: String,
    },
    /// Delete a key. Its presigned URLs, its sessions, and the service accounts that it owns or created stop working
    /// too
    Revoke {
        /// Name of the key
        name: String,
        /// Keep the service accounts that the key has created for other users or for root
        #[arg(long)]
        keep_created_accounts: bool,
    },
    /// Show which policy statement allows or denies a request; exits with 1 if it is denied
    Check {
        /// Name of the key; the names root and anonymous are also accepted
        name: String,
        /// Action, such as s3:GetObject
        action: String,
        /// BUCKET or BUCKET/KEY
        #[arg(default_value = "", hide_default_value = true)]
        resource: String,
        /// Value of a condition key, such as aws:SourceIp=192.0.2.1; repeatable
        #[arg(long, value_name = "KEY=VALUE")]
        context: Vec<String>,
    },
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("oidc_condition").args(["oidc_subject", "oidc_claim"]).multiple(true))]
struct Settings {
    /// Name of the key
    name: String,
    /// Allow getting and listing the objects of this bucket or prefix, or of all buckets with '*'; repeatable
    #[arg(long, value_name = "BUCKET[/PREFIX]", help_heading = "Permissions")]
    read: Vec<String>,
    /// Allow putting and deleting the objects of this bucket or prefix. Without a prefix, also allow creating the
    /// bucket. This does not include --read
    #[arg(long, value_name = "BUCKET[/PREFIX]", help_heading = "Permissions")]
    write: Vec<String>,
    /// File with a policy in AWS's JSON format; - for standard input
    #[arg(long, value_name = "FILE", help_heading = "Permissions")]
    policy: Option<PathBuf>,
    /// Allow every S3 action that no policy denies. Without --policy, also allow managing keys and operating the
    /// cluster
    #[arg(long, help_heading = "Permissions")]
    admin: bool,
    /// Allow read-only admin commands and viewing the console; this gives no access to objects
    #[arg(
        long,
        conflicts_with_all = ["admin", "policy"],
        help_heading = "Permissions"
    )]
    read_only_admin: bool,
    /// When the key expires: after a duration such as 90d, on a date such as 2030-01-31 (UTC), or never
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    expires: Option<u64>,
    /// URL of the OpenID Connect issuer whose tokens may assume this role
    #[arg(
        long,
        value_name = "URL",
        requires_all = ["oidc_audience", "oidc_condition"],
        help_heading = "Web identity"
    )]
    oidc_issuer: Option<String>,
    /// Audience that a token must have
    #[arg(
        long,
        value_name = "AUDIENCE",
        requires = "oidc_issuer",
        help_heading = "Web identity"
    )]
    oidc_audience: Option<String>,
    /// Subject that a token may have, with * and ? as wildcards; repeatable
    #[arg(
        long,
        value_name = "PATTERN",
        requires = "oidc_issuer",
        help_heading = "Web identity"
    )]
    oidc_subject: Vec<String>,
    /// Claim that a token must have, such as groups=admins, with * and ? as wildcards; repeatable. If a name is
    /// repeated, one of its patterns must match
    #[arg(
        long,
        value_name = "NAME=PATTERN",
        value_parser = parse_claim,
        requires = "oidc_issuer",
        help_heading = "Web identity"
    )]
    oidc_claim: Vec<ClaimRule>,
    /// CA certificates (PEM) for the issuer's HTTPS [default: the system's]
    #[arg(
        long,
        value_name = "FILE",
        requires = "oidc_issuer",
        help_heading = "Web identity"
    )]
    oidc_ca: Option<PathBuf>,
    /// File with the issuer's public keys (JWKS), if the cluster cannot fetch them
    #[arg(
        long,
        value_name = "FILE",
        requires = "oidc_issuer",
        conflicts_with = "oidc_ca",
        help_heading = "Web identity"
    )]
    oidc_keys: Option<PathBuf>,
}

/// Parses a duration from now, a date or a timestamp into milliseconds since 1970, or `never` as 0.
pub(crate) fn parse_expiry(text: &str) -> std::result::Result<u64, &'static str> {
    if text == "never" {
        return Ok(0);
    }
    if let Ok(lifetime_ms) = parse_period_ms(text) {
        return Ok(unix_ms().saturating_add(lifetime_ms));
    }

    let midnight = format!("{text}T00:00:00Z");
    let time_ms =
        parse_iso8601_ms(text.as_bytes()).or_else(|| parse_iso8601_ms(midnight.as_bytes()));
    match time_ms {
        // Return at least 1, because 0 means that the key never expires.
        Some(time_ms) => Ok(time_ms.max(1)),
        None => Err("expected a duration such as 90d, a date such as 2030-01-31, or never"),
    }
}

fn parse_claim(text: &str) -> std::result::Result<ClaimRule, &'static str> {
    let (name, pattern) = text
        .split_once('=')
        .ok_or("expected NAME=PATTERN, such as groups=admins")?;
    Ok(ClaimRule {
        name: name.to_owned(),
        pattern: pattern.to_owned(),
    })
}

/// Reads a file whose contents are sent in a request. The path `-` means standard input.
pub(crate) fn read(path: &Path) -> Result<String> {
    let limit = CALL_BYTES_MAX as u64 / 2;
    let mut text = String::new();
    let source: Box<dyn Read> = match path.to_str() {
        Some("-") => Box::new(std::io::stdin()),
        _ => Box::new(
            std::fs::File::open(path).map_err(|error| files::cannot("read", path, &error))?,
        ),
    };

    source
        .take(limit + 1)
        .read_to_string(&mut text)
        .map_err(|error| files::cannot("read", path, &error))?;

    if text.trim().is_empty() || text.len() as u64 > limit {
        return Err(Error::usage(format!(
            "{} is empty, or longer than {limit} bytes",
            path.display()
        )));
    }
    Ok(text)
}

fn read_optional(path: Option<PathBuf>) -> Result<Option<String>> {
    path.as_deref().map(read).transpose()
}

impl Settings {
    fn request(self) -> Result<KeyRequest> {
        let permissions = Permissions {
            read: self.read,
            write: self.write,
            policy: read_optional(self.policy)?,
            is_admin: self.admin,
            is_read_only_admin: self.read_only_admin,
        };

        let ca = read_optional(self.oidc_ca)?.unwrap_or_default();
        let jwks = read_optional(self.oidc_keys)?.unwrap_or_default();
        let provider = self.oidc_issuer.zip(self.oidc_audience);
        let web_identity = provider.map(|(issuer, audience)| WebIdentity {
            issuer,
            audience,
            subjects: self.oidc_subject,
            claims: self.oidc_claim,
            jwks,
            is_static: false,
            ca,
        });

        let has_permissions = permissions != Permissions::default();
        Ok(KeyRequest {
            name: self.name,
            permissions: has_permissions.then_some(permissions),
            expires_ms: self.expires,
            web_identity,
            pair: None,
            is_disabled: None,
            revive: false,
        })
    }
}

/// Runs the action and prints its result.
pub fn run(Flags { remote, action }: Flags, out: Out<'_>) -> Result<()> {
    let shows_policies = matches!(action, Action::Show { .. });
    let settings = match &action {
        Action::Create(settings)
        | Action::Import { settings, .. }
        | Action::Update { settings, .. } => Some(settings),
        _ => None,
    };
    let wants_read_only_admin = settings.is_some_and(|settings| settings.read_only_admin);
    let wants_claims = settings.is_some_and(|settings| !settings.oidc_claim.is_empty());

    let key = match action {
        Action::Create(settings) => remote.call::<CreateKey>(&settings.request()?)?,
        Action::Import {
            settings,
            access_key_id,
            secret_file,
            revive,
        } => {
            let request = settings.request()?;
            let pair = Some(KeyCredentials {
                access_key_id,
                secret_access_key: read(&secret_file)?.trim_end_matches(['\n', '\r']).into(),
            });
            import(
                &remote,
                KeyRequest {
                    pair,
                    revive,
                    ..request
                },
            )?
        }
        Action::Update {
            settings,
            no_permissions,
        } => update(&remote, settings.request()?, no_permissions)?,
        Action::ImportMinio(flags) => return key_import::run(&remote, &flags, out),
        Action::Disable { name } => {
            let key = disable(&remote, name)?;
            warn_of_imported_accounts(&remote, &key.name)?;
            key
        }
        Action::Enable { name } => remote.call::<UpdateKey>(&KeyRequest {
            name,
            is_disabled: Some(false),
            ..KeyRequest::default()
        })?,
        Action::Show { name } => remote.call::<ShowKey>(&KeyName { name })?,
        Action::Rotate { name, grace } => remote.call::<RotateAccessKey>(&RotateRequest {
            name,
            grace_ms: grace.unwrap_or(0),
        })?,
        Action::Revoke {
            name,
            keep_created_accounts,
        } => {
            let request = RevokeRequest {
                keeps_created_accounts: keep_created_accounts,
                allows_iam_user: true,
                may_pause: true,
                ..RevokeRequest::of(name)
            };
            return revoke(&remote, &request, out);
        }
        Action::List => return list(&remote, out),
        Action::Check {
            name,
            action,
            resource,
            context,
        } => {
            let request = CheckRequest {
                name,
                action,
                resource,
                context,
            };
            return check(&remote, &request, out);
        }
    };

    // A node of an earlier version silently ignores `--oidc-claim` and `--read-only-admin`, so check the result.
    if wants_claims && key.oidc_claims.is_empty() {
        return Err(Error::failed(format!(
            "the role {0} was stored without --oidc-claim, which the node does not support, so the role accepts more \
             tokens than intended: run `hamster key revoke {0}`, and upgrade all nodes",
            key.name
        )));
    }

    print_key(&remote, &key, shows_policies, out)?;
    if wants_read_only_admin && !key.read_only_admin {
        return Err(Error::failed(format!(
            "the key {} was stored without --read-only-admin, which the node does not support: \
             upgrade all nodes, and run `hamster key update`",
            key.name
        )));
    }
    Ok(())
}

/// Creates a key with the given credentials. With `--revive`, if a key of this name exists and the credentials were
/// revoked, restores them to that key instead.
fn import(remote: &Remote, request: KeyRequest) -> Result<KeyReport> {
    if !request.revive || !is_revival_of_existing_key(remote, &request)? {
        return remote.call::<CreateKey>(&request);
    }

    let name = request.name.clone();
    remote.call::<ReconcileKey>(&DeclaredKey {
        key: request,
        dry_run: false,
    })?;
    remote.call::<ShowKey>(&KeyName { name })
}

/// Whether the request is for an existing key, with credentials that were revoked and that no other key uses.
fn is_revival_of_existing_key(remote: &Remote, request: &KeyRequest) -> Result<bool> {
    let keys = all_keys(remote)?.keys;
    let id = request.pair.as_ref().map(|pair| pair.access_key_id.clone());

    let exists = keys.iter().any(|key| key.name == request.name);
    let is_id_taken = keys
        .iter()
        .any(|key| key.name != request.name && key.access_key_id == id);
    if !exists || is_id_taken {
        return Ok(false);
    }

    // If the node rejects the credentials without `revive`, assume that they were revoked. If the rejection has another
    // cause, the revival fails with the same error.
    let key = KeyRequest {
        revive: false,
        ..request.clone()
    };
    match remote.call::<ReconcileKey>(&DeclaredKey { key, dry_run: true }) {
        Ok(_) => Ok(false),
        Err(Error::Failed(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

fn update(remote: &Remote, mut request: KeyRequest, no_permissions: bool) -> Result<KeyReport> {
    if no_permissions {
        request.permissions.get_or_insert_default();
    }

    if request.permissions.is_none()
        && request.expires_ms.is_none()
        && request.web_identity.is_none()
    {
        return Err(Error::usage(
            "no change was given: `hamster key update --help` shows the flags",
        ));
    }
    remote.call::<UpdateKey>(&request)
}

fn print_key(remote: &Remote, key: &KeyReport, shows_policies: bool, out: Out<'_>) -> Result<()> {
    let mut text = describe(key);
    if shows_policies {
        text.push_str(&policies(key));
    }
    if key.secret_access_key.is_some() {
        text.push_str("\nSave the secret now: it is not shown again.");
    }

    remote.print(out, key, &text)?;
    for warning in &key.warnings {
        note(format_args!("warning: {warning}"));
    }
    Ok(())
}

/// Repeats the request until the revocation is complete. The node pauses a revocation only after it has revoked some of
/// the key's service accounts.
fn revoke_fully(remote: &Remote, request: &RevokeRequest) -> Result<RevokeReport> {
    const ROUNDS_MAX: usize = 100;

    let mut revoked = Vec::new();
    for _ in 0..ROUNDS_MAX {
        let mut report = revoke_once(remote, request)?;
        revoked.append(&mut report.revoked_accounts);
        if !report.is_paused {
            report.revoked_accounts = revoked;
            return Ok(report);
        }
        note(format_args!(
            "revoked {} service accounts so far",
            revoked.len()
        ));
    }
    Err(Error::failed(format!(
        "the key {} still has service accounts, which may be creating new ones: run `hamster tune \
         --minio-compat off`, and try again",
        request.name
    )))
}

/// Sends one request to revoke a key. A revocation is urgent, so it must also work at a node of version 0.4.
fn revoke_once(remote: &Remote, request: &RevokeRequest) -> Result<RevokeReport> {
    // Unlike `Remote::call`, this call returns a rejected request as `Error::Usage`.
    match remote.connection.call::<RevokeKey>(request) {
        // Version 0.4 rejects these two fields as unknown. It has no IAM users, and never pauses.
        Err(Error::Usage(_)) => remote.call::<RevokeKey>(&RevokeRequest {
            allows_iam_user: false,
            may_pause: false,
            ..request.clone()
        }),
        result => result,
    }
}

fn revoke(remote: &Remote, request: &RevokeRequest, out: Out<'_>) -> Result<()> {
    let report = revoke_fully(remote, request)?;
    let name = &report.name;

    let mut text =
        format!("revoked {name}: no node accepts the key, its presigned URLs or its sessions");
    let mut json = serde_json::json!({ "revoked": name });
    for (field, accounts, verb) in [
        ("revoked_accounts", &report.revoked_accounts, "revoked"),
        ("remaining_accounts", &report.remaining_accounts, "kept"),
    ] {
        for account in accounts {
            text.push_str(&format!("\n{verb} the service account {account}"));
        }
        if !accounts.is_empty() {
            json[field] = serde_json::json!(accounts);
        }
    }

    remote.print(out, &json, &text)?;
    for warning in &report.warnings {
        note(format_args!("warning: {warning}"));
    }
    warn_of_imported_accounts(remote, name)
}

/// Warns about the keys named `USER+ID` that still work. `key import-minio` turns each service account into an
/// independent key with such a name.
fn warn_of_imported_accounts(remote: &Remote, user: &str) -> Result<()> {
    let prefix = format!("{user}+");
    for key in keys_after(remote, &prefix)?.keys {
        if key.name.starts_with(&prefix) && !key.is_disabled() {
            note(format_args!(
                "warning: the key {} still works: if it is a service account of {user}, revoke it too",
                key.name
            ));
        }
    }
    Ok(())
}

/// Disables a key, and checks that the node has done so.
pub(crate) fn disable(remote: &Remote, name: String) -> Result<KeyReport> {
    let key = remote.call::<UpdateKey>(&KeyRequest {
        name,
        is_disabled: Some(true),
        ..KeyRequest::default()
    })?;
    // A node of an earlier version silently ignores `is_disabled`.
    if !key.is_disabled() {
        return Err(Error::failed(format!(
            "the key {} still works, because the node runs an older version: finish the upgrade, \
             or revoke the key",
            key.name
        )));
    }
    Ok(key)
}

/// Prints why a request would be allowed or denied, and fails if it would be denied.
fn check(remote: &Remote, request: &CheckRequest, out: Out<'_>) -> Result<()> {
    let report = remote.call::<CheckKey>(request)?;
    let verdict = if report.allowed { "allowed" } else { "denied" };
    let mut text = format!("{verdict}: {}", report.reason);

    if report.lacks_context {
        text.push_str(
            "\nA policy tests a condition key that has no value in this check: set it with --context.",
        );
    }

    remote.print(out, &report, &text)?;
    if !report.allowed {
        return Err(Error::failed("the request would be denied"));
    }
    Ok(())
}

/// Summarises a key's permissions in one line.
fn permissions(key: &KeyReport) -> String {
    let mut parts = Vec::new();
    if key.admin {
        parts.push("admin".to_owned());
    }
    if key.read_only_admin {
        parts.push("read-only admin".to_owned());
    }
    if !key.read.is_empty() {
        parts.push(format!("read {}", key.read.join(", ")));
    }
    if !key.write.is_empty() {
        parts.push(format!("write {}", key.write.join(", ")));
    }
    if key.iam.is_some() {
        parts.push("IAM user".to_owned());
    }
    if key.policy.is_some() {
        parts.push("policy".to_owned());
    }

    if parts.is_empty() {
        return "none of its own".to_owned();
    }
    parts.join("; ")
}

/// Lists the fields that the key has, one per line.
fn describe(key: &KeyReport) -> String {
    let previous = key
        .previous
        .iter()
        .map(|old| format!("{}, until {}", old.access_key_id, old.expires));

    let lines = [
        ("name", Some(key.name.clone())),
        ("arn", Some(key.arn.clone())),
        ("managed by", key.manager().map(str::to_owned)),
        ("access key id", key.access_key_id.clone()),
        ("access key ids", key.iam.as_ref().map(iam_access_keys)),
        ("secret access key", key.secret_access_key.clone()),
        (
            "previous ids",
            previous.reduce(|all, next| format!("{all}; {next}")),
        ),
        ("issuer", key.oidc_issuer.clone()),
        ("audience", key.oidc_audience.clone()),
        ("subjects", joined(key.oidc_subjects.iter().cloned())),
        (
            "claims",
            joined(
                key.oidc_claims
                    .iter()
                    .map(|rule| format!("{}={}", rule.name, rule.pattern)),
            ),
        ),
        ("permissions", Some(permissions(key))),
        ("created by", key.creator.clone()),
        (
            "inline policies",
            key.iam
                .as_ref()
                .and_then(|user| joined(user.policies.iter().cloned())),
        ),
        ("state", Some(key.state.clone())),
        ("created", Some(key.created.clone())),
        ("last used", key.last_used.clone()),
        (
            "expires",
            Some(key.expires.clone().unwrap_or("never".to_owned())),
        ),
    ];

    let mut text = String::new();
    for (name, value) in lines {
        if let Some(value) = value {
            text.push_str(&format!("{name:<19}{value}\n"));
        }
    }
    text
}

/// Lists the access key ids of an IAM user in one line.
fn iam_access_keys(user: &IamReport) -> String {
    let ids = user.access_keys.iter().map(|access_key| {
        let status = if access_key.active { "" } else { " (inactive)" };
        format!("{}{status}", access_key.access_key_id)
    });
    joined(ids).unwrap_or_else(|| "(none)".to_owned())
}

fn joined(items: impl Iterator<Item = String>) -> Option<String> {
    items.reduce(|all, next| format!("{all}, {next}"))
}

/// Formats the key's own policy, and the policy that `--read` and `--write` generate.
fn policies(key: &KeyReport) -> String {
    let mut text = String::new();
    if let Some(policy) = &key.policy {
        text.push_str(&format!("\nIts policy:\n{}\n", policy.trim_end()));
    }

    if let Some(policy) = &key.shorthand_policy {
        let pretty = match serde_json::from_str::<serde_json::Value>(policy) {
            Ok(json) => format!("{json:#}"),
            Err(_) => policy.trim_end().to_owned(),
        };
        text.push_str(&format!("\n--read and --write stand for:\n{pretty}\n"));
    }
    text
}

/// Returns the page of keys whose names sort after `name`.
pub(crate) fn keys_after(remote: &Remote, name: &str) -> Result<KeyPage> {
    let name = name.to_owned();
    remote.call::<ListKeys>(&KeyName { name })
}

/// Returns all keys, by reading every page.
pub(crate) fn all_keys(remote: &Remote) -> Result<KeyPage> {
    let mut listing = KeyPage::default();
    loop {
        let last_name = listing.keys.last().map_or("", |last| &last.name);
        let page = keys_after(remote, last_name)?;
        if page.keys.is_empty() {
            return Ok(listing);
        }
        listing.keys.extend(page.keys);
    }
}

fn list(remote: &Remote, out: Out<'_>) -> Result<()> {
    let listing = all_keys(remote)?;
    let mut page = Page::default();

    page.table(
        [
            "name",
            "access key id",
            "state",
            "expires",
            "last used",
            "permissions",
        ],
        listing.keys.iter().flat_map(key_rows),
    );
    remote.print(out, &listing, page.text.trim_start())?;

    for warning in listing.keys.iter().flat_map(|key| &key.warnings) {
        note(format_args!("warning: {warning}"));
    }
    Ok(())
}

/// Returns the table rows for a key. An IAM user gets one row per access key, so that no id is truncated.
fn key_rows(key: &KeyReport) -> Vec<[String; 6]> {
    // The timestamp starts with the date, YYYY-MM-DD.
    let expiry_date = key.expires.as_ref().and_then(|time| time.get(..10));
    let use_date = key.last_used.as_ref().and_then(|time| time.get(..10));
    let row = |access_key_id: &str, state: &str| {
        [
            key.name.clone(),
            access_key_id.to_owned(),
            state.to_owned(),
            expiry_date.unwrap_or("never").to_owned(),
            use_date.unwrap_or("-").to_owned(),
            permissions(key),
        ]
    };

    let Some(user) = &key.iam else {
        return vec![row(
            key.access_key_id.as_deref().unwrap_or("(role)"),
            &key.state,
        )];
    };

    if user.access_keys.is_empty() {
        return vec![row("(none)", &key.state)];
    }

    let rows = user.access_keys.iter().map(|access_key| {
        let state = if access_key.active {
            &key.state
        } else {
            "inactive"
        };
        row(&access_key.access_key_id, state)
    });
    rows.collect()
}
