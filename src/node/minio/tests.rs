//! Tests of the translation that need no MinIO. tests/cluster/changes/test_import_minio.py compares it with a real one.

use proptest::prelude::*;
use s3::iam::action::Action;
use s3::iam::context::Key;
use s3::iam::pattern::matches_wildcard;
use s3::iam::policy::{Holder, Policy, S3_ARN};
use s3::iam::principal::Principal;
use serde_json::{Value, json};

use super::accounts::compact;
use super::actions;
use super::export::{Export, Omission, PlannedKey};

fn statement(effect: &str, action: &str, pattern: &str) -> Value {
    json!({"Effect": effect, "Action": [action], "Resource": [format!("{S3_ARN}{pattern}")]})
}

fn with_condition(mut statement: Value, condition: Value) -> Value {
    statement["Condition"] = condition;
    statement
}

/// Plans the user `ann` with these statements, and then her service account with these fields.
fn plan(statements: &[Value], mut account: Value) -> Result<PlannedKey, Omission> {
    account["secretKey"] = json!("secret");
    if account["parent"].is_null() {
        account["parent"] = json!("ann");
    }
    let export = json!({
        "policies": {"own": {"Statement": statements}},
        "users": {"ann": {"secretKey": "secret", "status": "enabled"}},
        "user_mappings": {"ann": {"policy": "deleted, own"}},
        "service_accounts": {"robot": account},
    });
    let export: Export = serde_json::from_value(export).unwrap();
    export.accounts(Some("root"), 1000).pop().unwrap().plan
}

fn key(statements: &[Value]) -> PlannedKey {
    plan(statements, json!({})).ok().unwrap()
}

fn allows_with(key: &PlannedKey, action: &str, path: &str, context: Vec<(Key, String)>) -> bool {
    let policy = Policy::parse(key.policy.as_ref().unwrap(), Holder::Key).unwrap();
    let action = Action::named(action).unwrap();
    let decisive = policy.evaluate(
        &Principal::Anonymous,
        action,
        &format!("{S3_ARN}{path}"),
        &context,
    );
    decisive.is_some_and(|statement| statement.allows)
}

fn allows(key: &PlannedKey, action: &str, path: &str) -> bool {
    allows_with(key, action, path, Vec::new())
}

fn denies(key: &PlannedKey, action: &str, path: &str) -> bool {
    let policy = Policy::parse(key.policy.as_ref().unwrap(), Holder::Key).unwrap();
    let action = Action::named(action).unwrap();
    let arn = format!("{S3_ARN}{path}");

    let decisive = policy.evaluate(&Principal::Anonymous, action, &arn, &Vec::new());
    decisive.is_some_and(|statement| !statement.allows)
}

#[test]
fn a_deny_without_an_allow_is_kept_in_a_policy_and_in_a_limit() {
    let deny = statement("Deny", "s3:*", "box/*");
    let of_user = key(std::slice::from_ref(&deny));
    let limit = json!({"sessionPolicy": {"Statement": [deny]}});
    let of_limit = plan(&[statement("Allow", "s3:*", "*")], limit)
        .ok()
        .unwrap();

    for key in [of_user, of_limit] {
        for action in ["s3:GetObject", "s3:GetObjectAttributes", "s3:PutObjectAcl"] {
            assert!(denies(&key, action, "box/k"), "{action}");
            assert!(!denies(&key, action, "other/k"), "{action}");
        }
        assert!(denies(&key, "s3:PutBucketWebsite", "box"));
    }
}

#[test]
fn a_deny_of_an_action_that_minio_decides_by_another_is_kept() {
    let key = key(&[
        statement("Allow", "s3:*", "*"),
        statement("Deny", "s3:GetObjectAcl", "box/private/*"),
    ]);
    assert!(denies(&key, "s3:GetObjectAcl", "box/private/k"));
    assert!(allows(&key, "s3:GetObjectAcl", "box/k"));
}

#[test]
fn a_deny_that_protects_nothing_is_refused() {
    let is_accepted = |action, pattern| {
        let document = json!({"Statement": [statement("Deny", action, pattern)]});
        compact(&document.to_string()).is_ok()
    };

    assert!(!is_accepted("s3:GetObject", "box"));
    assert!(!is_accepted("s3:GetObject", "My_Box/*"));
    assert!(!is_accepted("s3:ListBucket", "box/private/*"));
    assert!(!is_accepted("s3:ListenBucketNotification", "box"));

    assert!(is_accepted("s3:GetObject", "box/*"));
    assert!(is_accepted("s3:List*", "box"));
    assert!(is_accepted("s3:ForceDeleteBucket", "box"));
}

#[test]
fn every_gate_has_an_action_of_hamster() {
    for gate in actions::deniable() {
        assert!(Action::named(gate.action).is_some(), "{}", gate.action);
    }
}

#[test]
fn objects_allow_listing_and_a_deny_covers_versions() {
    let key = key(&[
        statement("Allow", "s3:*", "box/*"),
        statement("Deny", "s3:DeleteObject", "box/kept*"),
    ]);
    assert!(allows(&key, "s3:ListBucket", "box"));
    assert!(!allows(&key, "s3:ListBucket", "box2"));
    assert!(allows(&key, "s3:DeleteObjectVersion", "box/other"));
    assert!(!allows(&key, "s3:DeleteObjectVersion", "box/kept"));
    assert!(!allows(&key, "s3:PutObjectAcl", "box/other"));
    assert!(key.differences.is_empty());
}

#[test]
fn a_service_account_has_the_name_and_at_most_the_rights_of_its_parent() {
    let parent = [statement("Allow", "s3:*", "box/${aws:username}/*")];
    let own = json!({"Statement": [statement("Allow", "s3:GetObject", "*")]});
    let key = plan(&parent, json!({"sessionPolicy": own})).ok().unwrap();
    assert!(allows(&key, "s3:GetObject", "box/ann/k"));
    assert!(!allows(&key, "s3:GetObject", "box/robot/k"));
    assert!(!allows(&key, "s3:PutObject", "box/ann/k"));
}

#[test]
fn an_unknown_condition_drops_an_allow_and_widens_a_deny() {
    let unknown = json!({"StringEquals": {"aws:groups": ["staff"]}});
    let key = key(&[
        with_condition(statement("Allow", "s3:PutObject", "*"), unknown.clone()),
        statement("Allow", "s3:GetObject", "*"),
        with_condition(statement("Deny", "s3:GetObject", "box/*"), unknown),
    ]);
    assert!(!allows(&key, "s3:PutObject", "box/k"));
    assert!(!allows(&key, "s3:GetObject", "box/k"));
    assert!(allows(&key, "s3:GetObject", "other/k"));
    assert_eq!(key.differences.len(), 2);
}

#[test]
fn a_condition_on_a_key_that_an_action_lacks_is_decided_as_at_minio() {
    let deny = |operator: &str| {
        let condition = json!({operator: {"s3:prefix": ["open/"]}});
        key(&[
            statement("Allow", "s3:*", "*"),
            with_condition(statement("Deny", "s3:*", "*"), condition),
        ])
    };
    assert!(allows(&deny("StringEquals"), "s3:GetObject", "box/k"));
    assert!(!allows(&deny("StringNotEquals"), "s3:GetObject", "box/k"));
    let context = vec![(Key::ListParameter("prefix"), "open/".to_owned())];
    assert!(allows_with(
        &deny("StringNotEquals"),
        "s3:ListBucket",
        "box",
        context
    ));
}

#[test]
fn state_expiry_and_parents_decide_whether_there_is_a_key() {
    let expiry = |text: &str| plan(&[], json!({"expiration": text})).map(|key| key.expires_ms);
    assert!(matches!(expiry("0001-01-01T00:00:00Z"), Ok(None)));
    assert!(matches!(expiry("1970-01-01T00:00:00Z"), Ok(None)));
    assert!(matches!(
        expiry("1970-01-01T01:00:02+01:00"),
        Ok(Some(2000))
    ));
    assert!(matches!(
        expiry("1970-01-01T00:00:01Z"),
        Err(Omission::Expired)
    ));
    assert!(matches!(expiry("soon"), Err(Omission::Untranslatable(_))));
    assert!(plan(&[], json!({"status": "off"})).is_ok_and(|key| key.is_disabled));
    assert!(plan(&[], json!({"parent": "root"})).is_ok_and(|key| key.is_admin));
    assert!(plan(&[], json!({"parent": "uid=someone"})).is_err());
    assert!(plan(&[json!({"Effect": "Deny", "Unknown": 1})], json!({})).is_err());
}

#[test]
fn a_bucket_policy_applies_only_to_anonymous_callers() {
    let mut public = statement("Allow", "s3:GetObject", "old/*");
    public["Principal"] = json!({"AWS": ["*"]});
    let mut named = statement("Allow", "s3:PutObject", "old/*");
    named["Principal"] = json!({"AWS": ["ann"]});
    let translated = super::bucket_policy(
        &json!({"Statement": [public, named]}).to_string(),
        "old",
        "box",
    )
    .unwrap();
    assert_eq!(translated.differences.len(), 1);
    let policy = Policy::parse(&translated.json.unwrap(), Holder::Bucket("box")).unwrap();
    let allows = |kind: &str, action| {
        let context = vec![(Key::parse("aws:PrincipalType").unwrap(), kind.to_owned())];
        policy
            .evaluate(
                &Principal::Anonymous,
                action,
                "arn:aws:s3:::box/k",
                &context,
            )
            .is_some()
    };
    assert!(allows("Anonymous", Action::GET_OBJECT));
    assert!(!allows("User", Action::GET_OBJECT));
    assert!(!allows("Anonymous", Action::PUT_OBJECT));
}

/// Regression: the Deny was dropped, because that name is not valid in Hamster.
#[test]
fn a_deny_follows_its_bucket_to_the_new_name() {
    for denied in ["My_Box/private/*", "My*/private/*"] {
        let mut statements = [
            statement("Allow", "s3:GetObject", "*"),
            statement("Deny", "s3:GetObject", denied),
        ];
        for statement in &mut statements {
            statement["Principal"] = json!("*");
        }
        let text = json!({"Statement": statements}).to_string();
        let json = super::bucket_policy(&text, "My_Box", "box")
            .unwrap()
            .json
            .unwrap();
        let context = vec![(
            Key::parse("aws:PrincipalType").unwrap(),
            "Anonymous".to_owned(),
        )];
        let policy = Policy::parse(&json, Holder::Bucket("box")).unwrap();
        let decisive = policy.evaluate(
            &Principal::Anonymous,
            Action::GET_OBJECT,
            "arn:aws:s3:::box/private/k",
            &context,
        );
        assert!(!decisive.unwrap().allows);
    }
}

#[test]
fn only_someone_who_may_do_everything_becomes_an_administrator() {
    let admin = json!({"Effect": "Allow", "Action": ["admin:*"]});
    let most = json!({"Effect": "Allow", "NotAction": ["s3:DeleteObject"], "Resource": ["*"]});
    assert!(key(&[admin.clone(), statement("Allow", "s3:*", "*")]).is_admin);
    assert!(!key(&[admin.clone(), most]).is_admin);
    assert!(!key(&[admin, statement("Allow", "s3:*", "box/*")]).is_admin);
}

proptest! {
    #[test]
    fn a_pattern_matches_the_same_buckets_as_at_minio(pattern in "[ab*?][ab/*?]{0,4}", bucket in "[ab]{1,3}") {
        let expected = pattern == bucket || matches_wildcard(&pattern, &format!("{bucket}/"));
        let allowed = key(&[statement("Allow", "s3:ListBucket", &pattern)]);
        prop_assert_eq!(allows(&allowed, "s3:ListBucket", &bucket), expected);
        let denied = key(&[statement("Allow", "s3:ListBucket", "*"), statement("Deny", "s3:ListBucket", &pattern)]);
        prop_assert_eq!(allows(&denied, "s3:ListBucket", &bucket), !expected);
    }
}
