//! Answers the IAM actions that change nothing.

use std::sync::Arc;

use raft::metadata::KeyTable;
use raft::state::record::{IamUser, KeyRecord};

use super::action::ReadAction;
use super::parameters::{Page, Parameters};
use crate::error::{Code, S3Result};
use crate::http::uri::{self, EncodeSet};
use crate::iam::ACCOUNT_ID;
use crate::iam::principal::{Principal, user_arn};
use crate::iam_users::{self, NoUser};
use crate::xml::write::Xml;

/// What a reply says about a user.
pub(super) struct UserDescription<'a> {
    pub(super) name: &'a str,
    pub(super) path: &'a str,
    pub(super) id: &'a str,
    pub(super) created_ms: u64,
}

impl<'a> UserDescription<'a> {
    fn of(key: &'a KeyRecord, user: &'a IamUser) -> UserDescription<'a> {
        UserDescription {
            name: &key.name,
            path: &user.path,
            id: &user.user_id,
            created_ms: key.created_ms,
        }
    }

    pub(super) fn write(&self, element: &str, xml: &mut Xml<'_>) {
        xml.open(element);
        xml.text("Path", self.path);
        xml.text("UserName", self.name);
        xml.text("UserId", self.id);
        xml.text("Arn", &user_arn(self.path, self.name));
        xml.whole_second("CreateDate", self.created_ms);
        xml.close(element);
    }
}

/// Writes the result of an action.
pub(super) fn answer(
    action: ReadAction,
    keys: &KeyTable,
    caller: &Principal,
    parameters: Parameters<'_>,
    xml: &mut Xml<'_>,
) -> S3Result<()> {
    match action {
        ReadAction::GetUser if !parameters.0.has("UserName") => describe_caller(keys, caller, xml),
        ReadAction::GetUser => {
            let (key, user) = find_user(keys, parameters)?;
            UserDescription::of(&key, &user).write("User", xml);
        }
        ReadAction::ListUsers => list_users(keys, parameters, xml)?,
        ReadAction::ListAccessKeys => list_access_keys(keys, parameters, xml)?,
        ReadAction::GetUserPolicy => get_user_policy(keys, parameters, xml)?,
        ReadAction::ListUserPolicies => {
            let (_, user) = find_user(keys, parameters)?;
            let names = user.policies.keys().map(|name| (name.clone(), name));
            write_page(
                "PolicyNames",
                names,
                &parameters.page()?,
                xml,
                |name, xml| xml.text("member", name),
            );
        }
        ReadAction::EmptyListOfUser(element) => {
            find_user(keys, parameters)?;
            write_empty_list(element, xml);
        }
        ReadAction::EmptyList(element) => write_empty_list(element, xml),
        ReadAction::LoginProfile => {
            let (key, _) = find_user(keys, parameters)?;
            return Err(Code::NoSuchEntity.with(format!(
                "Login Profile for User {} cannot be found.",
                key.name
            )));
        }
    }
    Ok(())
}

fn find_user(keys: &KeyTable, parameters: Parameters<'_>) -> S3Result<(Arc<KeyRecord>, IamUser)> {
    iam_users::find(keys, &parameters.user_name()?).map_err(|why| {
        let code = match why {
            NoUser::Absent(_) => Code::NoSuchEntity,
            NoUser::ManagedElsewhere(_) => Code::UnmodifiableEntity,
        };
        code.with(why.to_string())
    })
}

/// Describes the administrator who sent the request. Clients use this to learn the account's id.
fn describe_caller(keys: &KeyTable, caller: &Principal, xml: &mut Xml<'_>) {
    let Some(key) = caller.name().and_then(|name| keys.named(name)) else {
        xml.open("User");
        xml.text("UserId", ACCOUNT_ID);
        xml.optional("Arn", caller.arn().as_deref());
        xml.close("User");
        return;
    };

    let description = UserDescription {
        name: &key.name,
        path: "/",
        id: &key.name,
        created_ms: key.created_ms,
    };
    description.write("User", xml);
}

fn list_users(keys: &KeyTable, parameters: Parameters<'_>, xml: &mut Xml<'_>) -> S3Result<()> {
    let prefix = parameters.optional("PathPrefix")?.unwrap_or_default();
    let page = parameters.page()?;

    let all_keys = keys.all();
    let users = all_keys.iter().filter_map(|key| {
        let user = key
            .iam
            .as_ref()
            .filter(|user| user.path.starts_with(&prefix))?;
        // AWS sorts without regard to case. The name itself breaks a tie. The separator `!` sorts before every
        // character of a name, so a name precedes the longer names that begin with it.
        let sort_key = format!("{}!{}", key.name.to_ascii_lowercase(), key.name);
        Some((sort_key, UserDescription::of(key, user)))
    });

    write_page("Users", users, &page, xml, |user, xml| {
        user.write("member", xml)
    });
    Ok(())
}

fn list_access_keys(
    keys: &KeyTable,
    parameters: Parameters<'_>,
    xml: &mut Xml<'_>,
) -> S3Result<()> {
    let (key, _) = find_user(keys, parameters)?;
    let page = parameters.page()?;

    // The oldest access key comes first. Its sort key does not depend on the user's other access keys.
    let pairs = key.pairs.iter().map(|pair| {
        (
            format!("{:020}{}", pair.created_ms, pair.access_key_id),
            pair,
        )
    });
    write_page("AccessKeyMetadata", pairs, &page, xml, |pair, xml| {
        xml.open("member");
        xml.text("UserName", &key.name);
        xml.text("AccessKeyId", &pair.access_key_id);
        xml.text(
            "Status",
            if pair.is_inactive {
                "Inactive"
            } else {
                "Active"
            },
        );
        xml.whole_second("CreateDate", pair.created_ms);
        xml.close("member");
    });
    Ok(())
}

fn get_user_policy(keys: &KeyTable, parameters: Parameters<'_>, xml: &mut Xml<'_>) -> S3Result<()> {
    let name = parameters.name("PolicyName")?;
    let (key, user) = find_user(keys, parameters)?;
    let Some(document) = user.policies.get(&name) else {
        return Err(Code::NoSuchEntity.with(iam_users::no_such_policy(&name)));
    };

    // URL-encode the document: clients decode it, and Terraform compares the result with the document that it sent.
    let mut encoded = Vec::new();
    uri::encode_into(document.as_bytes(), EncodeSet::Unreserved, &mut encoded);

    xml.text("UserName", &key.name);
    xml.text("PolicyName", &name);
    xml.text("PolicyDocument", &String::from_utf8_lossy(&encoded));
    Ok(())
}

/// Writes one page of a list. Each item comes with a unique sort key, which also serves as the marker.
fn write_page<T>(
    element: &str,
    items: impl Iterator<Item = (String, T)>,
    page: &Page,
    xml: &mut Xml<'_>,
    write_item: impl Fn(&T, &mut Xml<'_>),
) {
    let mut items: Vec<(String, T)> = items
        .filter(|(sort_key, _)| *sort_key > page.marker)
        .collect();
    items.sort_unstable_by(|(first, _), (second, _)| first.cmp(second));
    let is_truncated = items.len() > page.items_max;
    items.truncate(page.items_max);

    xml.open(element);
    for (_, item) in &items {
        write_item(item, xml);
    }
    xml.close(element);

    xml.boolean("IsTruncated", is_truncated);
    if is_truncated && let Some((sort_key, _)) = items.last() {
        xml.text("Marker", sort_key);
    }
}

fn write_empty_list(element: &str, xml: &mut Xml<'_>) {
    xml.open(element);
    xml.close(element);
    xml.boolean("IsTruncated", false);
}
