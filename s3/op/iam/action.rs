//! The table of the IAM actions that Hamster implements, with the parameters that each takes.

use crate::error::{Code, S3Result};

/// An action of the IAM API.
#[derive(Clone, Copy)]
pub(super) enum IamAction {
    Read(ReadAction),
    Change(ChangeAction),
}

/// An action that changes nothing.
#[derive(Clone, Copy)]
pub(super) enum ReadAction {
    GetUser,
    ListUsers,
    ListAccessKeys,
    GetUserPolicy,
    ListUserPolicies,
    /// Returns an empty list of something that users cannot have in Hamster, such as groups. The value is the name of
    /// the list's element.
    EmptyListOfUser(&'static str),
    /// Returns an empty list of something that the account cannot have. The value is the name of the list's element.
    EmptyList(&'static str),
    /// Reads or deletes a user's password for the AWS console. This always fails, because no user has one.
    LoginProfile,
}

/// An action that changes a user.
#[derive(Clone, Copy)]
pub(super) enum ChangeAction {
    CreateUser,
    DeleteUser,
    CreateAccessKey,
    UpdateAccessKey,
    DeleteAccessKey,
    PutUserPolicy,
    DeleteUserPolicy,
}

/// A row of the table.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) action: IamAction,
    /// The parameters besides `Action` and `Version`.
    pub(super) parameters: &'static [&'static str],
}

const USER: &[&str] = &["UserName"];
const USER_PAGE: &[&str] = &["UserName", "Marker", "MaxItems"];
const PATH_PAGE: &[&str] = &["PathPrefix", "Marker", "MaxItems"];
const USER_POLICY: &[&str] = &["UserName", "PolicyName"];

const TABLE: &[Row] = &[
    // Users.
    change(
        "CreateUser",
        ChangeAction::CreateUser,
        &["UserName", "Path"],
    ),
    read("GetUser", ReadAction::GetUser, USER),
    read("ListUsers", ReadAction::ListUsers, PATH_PAGE),
    change("DeleteUser", ChangeAction::DeleteUser, USER),
    // Access keys.
    change("CreateAccessKey", ChangeAction::CreateAccessKey, USER),
    read("ListAccessKeys", ReadAction::ListAccessKeys, USER_PAGE),
    change(
        "UpdateAccessKey",
        ChangeAction::UpdateAccessKey,
        &["UserName", "AccessKeyId", "Status"],
    ),
    change(
        "DeleteAccessKey",
        ChangeAction::DeleteAccessKey,
        &["UserName", "AccessKeyId"],
    ),
    // Inline policies.
    change(
        "PutUserPolicy",
        ChangeAction::PutUserPolicy,
        &["UserName", "PolicyName", "PolicyDocument"],
    ),
    read("GetUserPolicy", ReadAction::GetUserPolicy, USER_POLICY),
    read("ListUserPolicies", ReadAction::ListUserPolicies, USER_PAGE),
    change(
        "DeleteUserPolicy",
        ChangeAction::DeleteUserPolicy,
        USER_POLICY,
    ),
    // Actions that clients call when they read a user, and before they delete one.
    read("ListGroups", ReadAction::EmptyList("Groups"), PATH_PAGE),
    empty_list_of_user("ListGroupsForUser", "Groups"),
    read(
        "ListAttachedUserPolicies",
        ReadAction::EmptyListOfUser("AttachedPolicies"),
        &["UserName", "PathPrefix", "Marker", "MaxItems"],
    ),
    empty_list_of_user("ListUserTags", "Tags"),
    empty_list_of_user("ListMFADevices", "MFADevices"),
    empty_list_of_user("ListSSHPublicKeys", "SSHPublicKeys"),
    empty_list_of_user("ListSigningCertificates", "Certificates"),
    empty_list_of_user(
        "ListServiceSpecificCredentials",
        "ServiceSpecificCredentials",
    ),
    read(
        "ListVirtualMFADevices",
        ReadAction::EmptyList("VirtualMFADevices"),
        &["AssignmentStatus", "Marker", "MaxItems"],
    ),
    read("GetLoginProfile", ReadAction::LoginProfile, USER),
    read("DeleteLoginProfile", ReadAction::LoginProfile, USER),
];

/// Advice for actions that are not implemented. Each entry has a part of an action's name, and what to use instead. The
/// first match is used. `Polic` matches both `Policy` and `Policies`, and `agUser` both `TagUser` and `UntagUser`.
const ALTERNATIVES: [(&str, &str); 6] = [
    (
        "PermissionsBoundary",
        "It has no permissions boundaries: put a Deny into an inline policy of the user.",
    ),
    (
        "Group",
        "It has no groups: give each user an inline policy with PutUserPolicy.",
    ),
    (
        "Role",
        "Its roles are created with `hamster key create --oidc-issuer`.",
    ),
    (
        "OpenIDConnect",
        "Each role names its own issuer: see `hamster key create --oidc-issuer`.",
    ),
    (
        "Polic",
        "It has no managed policies: give each user an inline policy with PutUserPolicy.",
    ),
    ("agUser", "Its users have no tags."),
];

const fn read(name: &'static str, action: ReadAction, parameters: &'static [&'static str]) -> Row {
    Row {
        name,
        action: IamAction::Read(action),
        parameters,
    }
}

const fn change(
    name: &'static str,
    action: ChangeAction,
    parameters: &'static [&'static str],
) -> Row {
    Row {
        name,
        action: IamAction::Change(action),
        parameters,
    }
}

const fn empty_list_of_user(name: &'static str, element: &'static str) -> Row {
    read(name, ReadAction::EmptyListOfUser(element), USER_PAGE)
}

/// Returns the row of the action with this name, or an error which says that the action is not implemented.
pub(super) fn find(name: &str) -> S3Result<&'static Row> {
    if let Some(row) = TABLE.iter().find(|row| row.name == name) {
        return Ok(row);
    }

    let alternative = ALTERNATIVES.iter().find(|(word, _)| name.contains(word));
    let advice = alternative.map_or(
        "It implements users, their access keys and their inline policies.",
        |(_, advice)| advice,
    );
    Err(Code::InvalidAction.with(format!(
        "Hamster does not implement the IAM action \"{name:.64}\". {advice}"
    )))
}
