//! The operations behind the IAM API. [`server`] forwards that API's requests to them.
//!
//! A user is a single key record, which contains the user's access keys and inline policies. Each operation is
//! therefore a single compare-and-swap command. If another command changed the record first, the operation retries, so
//! that both changes take effect. No operation here creates an administrator, or changes a key that the IAM API did not
//! create.
//!
//! Error messages use AWS's wording where AWS has one, because clients display and match them.

mod policies;
pub(crate) mod server;
mod types;

use engine::io::{random_u128, unix_ms};
use raft::limits::{KEY_PAIRS_MAX, KEYS_MAX};
use raft::state::command::{ChangeKey, CommandKind, KeyRefusal, Outcome};
use raft::state::generation::IAM_GENERATION;
use raft::state::record::{IamUser, KeyPair, KeyRecord};
use s3::iam_users::{self, NoUser};
pub use types::{IamAccessKeyRequest, IamCreated, IamPolicyRequest, IamUserRequest};

use super::api::Empty;
use super::keys::{self, KeyName};
use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::config::credentials;

/// The maximum length of a user's path, in bytes.
const PATH_BYTES_MAX: usize = 512;

/// Creates a user without access keys and without rights.
pub(super) async fn create_user(admin: &Admin, request: IamUserRequest) -> RpcResult<IamCreated> {
    let IamUserRequest { name, path } = request;
    check_name_and_path(&name, &path)?;

    keys::catch_up(admin).await?;
    if admin.metadata.generation() < IAM_GENERATION {
        return Err(ErrorCode::FailedPrecondition
            .with("Users cannot be created before all nodes are upgraded. Finish the upgrade, and try again."));
    }

    let user_id = format!("AIDA{:017X}", random_u128() >> 60);
    let key = KeyRecord {
        name,
        created_ms: unix_ms(),
        iam: Some(IamUser {
            user_id: user_id.clone(),
            path,
            ..IamUser::default()
        }),
        ..KeyRecord::default()
    };

    loop {
        if let Some(existing) = iam_users::find_key(admin.metadata.keys(), &key.name) {
            return Err(already_exists(&existing));
        }
        if try_commit(admin, &key.name, None, Some(key.clone())).await? {
            break;
        }
    }

    Ok(IamCreated {
        user: key.name,
        id: user_id,
        secret_access_key: None,
        created_ms: key.created_ms,
    })
}

/// Deletes a user that has neither access keys nor policies.
pub(super) async fn delete_user(admin: &Admin, request: KeyName) -> RpcResult<Empty> {
    keys::catch_up(admin).await?;
    loop {
        let (key, user) = iam_users::find(admin.metadata.keys(), &request.name).map_err(no_user)?;
        if !key.pairs.is_empty() {
            return Err(
                ErrorCode::InUse.with("Cannot delete entity, must delete access keys first.")
            );
        }
        if !user.policies.is_empty() {
            return Err(ErrorCode::InUse.with("Cannot delete entity, must delete policies first."));
        }

        if try_commit(admin, &key.name, Some(KeyRecord::clone(&key)), None).await? {
            return Ok(Empty {});
        }
    }
}

/// Gives a user another access key, and returns its secret.
pub(super) async fn create_access_key(admin: &Admin, request: KeyName) -> RpcResult<IamCreated> {
    keys::catch_up(admin).await?;

    let generated = credentials::random();
    let pair = KeyPair {
        created_ms: unix_ms(),
        ..keys::encrypt_pair(admin, &generated).await?
    };

    let user = edit(admin, &request.name, |key, _| {
        if key.pairs.len() >= KEY_PAIRS_MAX {
            return Err(ErrorCode::LimitExceeded.with(format!(
                "Cannot exceed quota for AccessKeysPerUser: {KEY_PAIRS_MAX}"
            )));
        }
        key.pairs.push(pair.clone());
        Ok(())
    })
    .await?;

    Ok(IamCreated {
        user,
        id: pair.access_key_id,
        secret_access_key: Some(generated.secret_access_key.to_string()),
        created_ms: pair.created_ms,
    })
}

/// Activates, deactivates or deletes an access key. The access key's sessions work only while it is active.
pub(super) async fn change_access_key(
    admin: &Admin,
    request: IamAccessKeyRequest,
) -> RpcResult<Empty> {
    let id = &request.access_key_id;
    keys::catch_up(admin).await?;

    edit(admin, &request.user, |key, _| {
        let Some(index) = key.pairs.iter().position(|pair| pair.access_key_id == *id) else {
            return Err(
                ErrorCode::NotFound.with(format!("The Access Key with id {id} cannot be found."))
            );
        };
        match request.is_active {
            Some(true) => {
                check_can_activate(admin, key, &key.pairs[index])?;
                key.pairs[index].is_inactive = false;
            }
            Some(false) => key.pairs[index].is_inactive = true,
            None => drop(key.pairs.remove(index)),
        }
        Ok(())
    })
    .await?;
    Ok(Empty {})
}

/// Creates, replaces or deletes an inline policy.
pub(super) async fn change_policy(admin: &Admin, request: IamPolicyRequest) -> RpcResult<Empty> {
    let name = &request.name;
    if let Some(document) = &request.document {
        policies::check(name, document)?;
    }
    keys::catch_up(admin).await?;

    edit(admin, &request.user, |key, user| {
        let Some(document) = &request.document else {
            if user.policies.remove(name).is_none() {
                return Err(ErrorCode::NotFound.with(iam_users::no_such_policy(name)));
            }
            key.policy = policies::join(&user.policies)?;
            return Ok(());
        };

        user.policies.insert(name.clone(), document.clone());
        key.policy = policies::join(&user.policies)?;
        policies::check_total(&key.name, &user.policies, &key.policy)
    })
    .await?;
    Ok(Empty {})
}

/// Applies `change` to the current record of a user, and returns the user's name as it is stored. Retries after a
/// conflict until the operation times out.
async fn edit(
    admin: &Admin,
    name: &str,
    change: impl Fn(&mut KeyRecord, &mut IamUser) -> RpcResult<()>,
) -> RpcResult<String> {
    loop {
        let (old, mut user) = iam_users::find(admin.metadata.keys(), name).map_err(no_user)?;
        let mut new = KeyRecord::clone(&old);
        change(&mut new, &mut user)?;
        new.iam = Some(user);

        if new == *old
            || try_commit(admin, &old.name, Some(KeyRecord::clone(&old)), Some(new)).await?
        {
            return Ok(old.name.clone());
        }
    }
}

/// Replaces the record `old` with `new`. If the stored record is not `old`, returns false after this node has caught up
/// with the stored record.
async fn try_commit(
    admin: &Admin,
    name: &str,
    old: Option<KeyRecord>,
    new: Option<KeyRecord>,
) -> RpcResult<bool> {
    let change = ChangeKey {
        name: name.to_owned(),
        old,
        new,
        ..ChangeKey::default()
    };

    match admin.commit(CommandKind::ChangeKey(Box::new(change))).await? {
        Outcome::Done => Ok(true),
        Outcome::KeyRefused(KeyRefusal::Changed | KeyRefusal::NotFound) => {
            keys::catch_up(admin).await?;
            Ok(false)
        }
        Outcome::KeyRefused(KeyRefusal::TooMany) => Err(ErrorCode::LimitExceeded.with(format!(
            "Cannot exceed quota for UsersPerAccount: {KEYS_MAX}, which includes all other keys and roles"
        ))),
        other => Err(unexpected(&other)),
    }
}

fn check_name_and_path(name: &str, path: &str) -> RpcResult<()> {
    if !keys::is_valid_name(name) {
        return Err(keys::invalid(
            "The name of a user must have 1 to 64 letters, digits and +=,.@_- and cannot be root or anonymous.",
        ));
    }

    // A path is part of an ARN in policies, which would read these characters as wildcards or as a variable.
    let is_valid_byte = |byte: u8| byte.is_ascii_graphic() && !b"*?$".contains(&byte);
    let has_slashes = path.starts_with('/') && path.ends_with('/');
    if !has_slashes || path.len() > PATH_BYTES_MAX || !path.bytes().all(is_valid_byte) {
        return Err(keys::invalid(format!(
            "The specified value for path is invalid. It must begin and end with / and have at most {PATH_BYTES_MAX} \
             printable ASCII characters other than * ? and $."
        )));
    }
    Ok(())
}

/// Fails if an access key would not work even after its activation.
fn check_can_activate(admin: &Admin, key: &KeyRecord, pair: &KeyPair) -> RpcResult<()> {
    if key.is_disabled {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "An operator has disabled the user {0}, so none of its access keys can work. Run `hamster key enable {0}` \
             first.",
            key.name
        )));
    }

    // Nodes are not ready while any active access key cannot be decrypted, so such a key must stay inactive.
    if admin
        .secrets
        .roots
        .table()
        .root_keys()
        .decrypt_pair(pair)
        .is_none()
    {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "The secret of the access key {} was encrypted for an earlier root credential. Delete the access key, and \
             create another.",
            pair.access_key_id
        )));
    }
    Ok(())
}

fn already_exists(key: &KeyRecord) -> RpcError {
    let mut message = format!("User with name {} already exists.", key.name);
    if key.iam.is_none() {
        message.push_str(" It is a key that the IAM API does not manage: see `hamster key list`.");
    }
    ErrorCode::NameTaken.with(message)
}

fn no_user(why: NoUser) -> RpcError {
    let code = match why {
        NoUser::Absent(_) => ErrorCode::NotFound,
        NoUser::ManagedElsewhere(_) => ErrorCode::FailedPrecondition,
    };
    code.with(why.to_string())
}
