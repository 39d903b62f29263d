//! Reads the archive that `mc admin cluster iam export` writes, and plans a key for each user and service account.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};

use s3::iam::policy::S3_ARN;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use zeroize::Zeroizing;
use zip::ZipArchive;

use super::Rename;
use super::document::Document;
use super::rights::{Caller, Rights};

/// The maximum size in bytes of a file in the archive.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The contents of the archive. Each map has names or access key ids as its keys.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Export {
    /// A policy is parsed only if it is attached to someone, so that an invalid policy affects only its own users.
    policies: BTreeMap<String, Value>,
    users: BTreeMap<String, User>,
    groups: BTreeMap<String, Group>,
    service_accounts: BTreeMap<String, ServiceAccount>,
    user_mappings: BTreeMap<String, Mapping>,
    group_mappings: BTreeMap<String, Mapping>,
    #[serde(skip)]
    renames: Vec<Rename>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct User {
    secret_key: String,
    status: String,
}

#[derive(Deserialize)]
struct Group {
    status: String,
    members: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ServiceAccount {
    parent: String,
    secret_key: String,
    session_policy: Option<Value>,
    #[serde(default)]
    status: String,
    expiration: Option<String>,
}

#[derive(Deserialize)]
struct Mapping {
    /// The names of policies, with commas between them.
    policy: String,
}

/// A user or a service account.
pub struct Account {
    /// Its access key id.
    pub id: String,
    /// The user to whom a service account belongs.
    pub parent: Option<String>,
    /// The key that replaces it, or the reason why it gets none.
    pub plan: Result<PlannedKey, Omission>,
}

/// The reason why an account gets no key.
pub enum Omission {
    /// It has expired.
    Expired,
    /// Its rights are unknown, for this reason.
    Untranslatable(String),
}

/// The key that replaces an account.
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct PlannedKey {
    pub secret: Zeroizing<String>,
    /// Whether it is an admin key, which then has no policy.
    pub is_admin: bool,
    /// Its policy, if it has any rights.
    pub policy: Option<String>,
    pub is_disabled: bool,
    /// When it expires, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
    /// The ways in which it differs from the account, one sentence each.
    pub differences: Vec<String>,
}

/// The rights of a user, which its service accounts cannot exceed.
struct UserRights {
    rights: Rights,
    is_disabled: bool,
}

impl Export {
    /// Reads the archive. The translated policies will refer to renamed buckets by their new names.
    ///
    /// # Errors
    /// Fails if it is not a ZIP archive, or one of its files is missing or cannot be parsed.
    pub fn read(archive: impl Read + Seek, renames: Vec<Rename>) -> Result<Export, String> {
        let mut archive = ZipArchive::new(archive).map_err(|error| error.to_string())?;
        Ok(Export {
            policies: read_file(&mut archive, "policies")?,
            users: read_file(&mut archive, "users")?,
            groups: read_file(&mut archive, "groups")?,
            service_accounts: read_file(&mut archive, "svcaccts")?,
            user_mappings: read_file(&mut archive, "user_mappings")?,
            group_mappings: read_file(&mut archive, "group_mappings")?,
            renames,
        })
    }

    /// Plans the keys. `root_user` is the name of MinIO's root user, which the archive does not have.
    pub fn accounts(&self, root_user: Option<&str>, now_ms: u64) -> Vec<Account> {
        let mut accounts = Vec::new();
        for (id, user) in &self.users {
            let rights = self.user_rights(id, user).map_err(Omission::Untranslatable);
            accounts.push(Account {
                id: id.clone(),
                parent: None,
                plan: rights.map(|rights| planned_key(&user.secret_key, rights)),
            });
        }

        for (id, account) in &self.service_accounts {
            accounts.push(Account {
                id: id.clone(),
                parent: Some(account.parent.clone()),
                plan: self.plan_service_account(account, root_user, now_ms),
            });
        }
        accounts
    }

    /// Whether a resource of some policy names this bucket.
    pub fn names_bucket(&self, bucket: &str) -> bool {
        let arns = [format!("{S3_ARN}{bucket}/"), format!("{S3_ARN}{bucket}\"")];
        let own_policies = self
            .service_accounts
            .values()
            .flat_map(|account| &account.session_policy);
        let mut texts = self
            .policies
            .values()
            .chain(own_policies)
            .map(Value::to_string);
        texts.any(|text| arns.iter().any(|arn| text.contains(arn)))
    }

    fn parse_policy(&self, policy: &Value, user: &str) -> Result<Document, serde_json::Error> {
        let mut document = Document::deserialize(policy)?;
        document.rename_buckets(&self.renames, Caller::User(user));
        Ok(document)
    }

    fn user_rights(&self, name: &str, user: &User) -> Result<UserRights, String> {
        let mut differences = Vec::new();
        let mut is_disabled = user.status != "enabled";
        let mut mappings = Vec::from_iter(self.user_mappings.get(name));

        // Add the policies of the user's groups.
        for (group_name, group) in &self.groups {
            if !group.members.iter().flatten().any(|member| member == name) {
                continue;
            }
            if group.status == "enabled" {
                mappings.extend(self.group_mappings.get(group_name));
                continue;
            }

            is_disabled = true;
            differences.push(format!(
                "it is disabled, because MinIO refuses the members of the disabled group \
                 {group_name}; `hamster key enable` gives it its other rights"
            ));
        }

        let policy_names: BTreeSet<&str> = mappings
            .iter()
            .flat_map(|mapping| mapping.policy.split(','))
            .map(str::trim)
            .collect();
        let mut documents = Vec::new();
        for policy_name in policy_names {
            // MinIO skips a policy that was deleted.
            if let Some(policy) = self.policies.get(policy_name) {
                documents.push(self.parse_policy(policy, name).map_err(|error| {
                    format!("cannot understand the policy {policy_name}: {error}")
                })?);
            }
        }

        let mut rights = Rights::of(
            documents.iter().flat_map(Document::statements),
            Caller::User(name),
        );
        rights.differences.extend(differences);
        Ok(UserRights {
            rights,
            is_disabled,
        })
    }

    fn plan_service_account(
        &self,
        account: &ServiceAccount,
        root_user: Option<&str>,
        now_ms: u64,
    ) -> Result<PlannedKey, Omission> {
        let expires_ms =
            expiry_ms(account.expiration.as_deref()).map_err(Omission::Untranslatable)?;
        if expires_ms.is_some_and(|ms| ms <= now_ms) {
            return Err(Omission::Expired);
        }

        let rights = self
            .service_account_rights(account, root_user)
            .map_err(Omission::Untranslatable)?;
        Ok(PlannedKey {
            expires_ms,
            ..planned_key(&account.secret_key, rights)
        })
    }

    fn service_account_rights(
        &self,
        account: &ServiceAccount,
        root_user: Option<&str>,
    ) -> Result<UserRights, String> {
        let parent = account.parent.as_str();
        let UserRights {
            mut rights,
            is_disabled,
        } = match self.users.get(parent) {
            Some(user) => self.user_rights(parent, user)?,
            None if root_user == Some(parent) => root_rights(parent)?,
            None => {
                return Err(format!(
                    "its parent {parent} is not in the export: if that is MinIO's root user, give \
                     --root-user; if it comes from LDAP or OpenID, create this key by hand"
                ));
            }
        };

        if let Some(policy) = &account.session_policy {
            let document = self
                .parse_policy(policy, parent)
                .map_err(|error| format!("cannot understand its policy: {error}"))?;
            if !document.is_absent() {
                rights = rights.intersect(Rights::of(document.statements(), Caller::User(parent)));
            }
        }

        rights.deny_sessions();
        Ok(UserRights {
            rights,
            is_disabled: is_disabled || !matches!(account.status.as_str(), "on" | "enabled" | ""),
        })
    }
}

fn read_file<T: DeserializeOwned>(
    archive: &mut ZipArchive<impl Read + Seek>,
    name: &str,
) -> Result<BTreeMap<String, T>, String> {
    let path = format!("iam-assets/{name}.json");
    let mut bytes = Zeroizing::new(Vec::new());
    let file = archive
        .by_name(&path)
        .map_err(|error| format!("{path}: {error}"))?;
    file.take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("{path}: {error}"))?;

    // Report only the position, because the parser's own message could quote a secret.
    let parsed: Option<_> = serde_json::from_slice(&bytes).map_err(|error| {
        format!(
            "{path} has unexpected contents in line {}, column {}",
            error.line(),
            error.column()
        )
    })?;
    Ok(parsed.unwrap_or_default())
}

fn root_rights(name: &str) -> Result<UserRights, String> {
    let everything =
        json!({"Statement": [{"Effect": "Allow", "Action": ["s3:*", "admin:*"], "Resource": "*"}]});
    let document = Document::deserialize(everything).map_err(|error| error.to_string())?;
    Ok(UserRights {
        rights: Rights::of(document.statements(), Caller::User(name)),
        is_disabled: false,
    })
}

/// Parses an expiry time. MinIO writes the year 1 or the start of 1970 for an account that never expires.
pub(crate) fn expiry_ms(text: Option<&str>) -> Result<Option<u64>, String> {
    let Some(text) = text else {
        return Ok(None);
    };
    let time: jiff::Timestamp = text
        .parse()
        .map_err(|error| format!("its expiration {text} is not a time: {error}"))?;
    Ok(u64::try_from(time.as_millisecond())
        .ok()
        .filter(|ms| *ms > 0))
}

fn planned_key(
    secret: &str,
    UserRights {
        rights,
        is_disabled,
    }: UserRights,
) -> PlannedKey {
    let policy = if rights.is_admin {
        None
    } else {
        rights.to_policy()
    };

    let mut differences = Vec::from_iter(rights.differences);
    if rights.is_admin {
        differences.push("it may do everything at MinIO, so it is an admin key".to_owned());
    } else if rights.has_admin_actions {
        differences.push(
            "its admin: actions are left out; `hamster key create --help` shows the \
             admin rights that a key can have"
                .to_owned(),
        );
    }

    PlannedKey {
        secret: Zeroizing::new(secret.to_owned()),
        is_admin: rights.is_admin,
        policy,
        is_disabled,
        expires_ms: None,
        differences,
    }
}
