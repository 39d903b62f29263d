//! Tests of policies: what the parser refuses, AWS's rules of evaluation, and agreement with an
//! independent evaluator.

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use raft::state::record::{BucketRecord, KeyRecord, PublicAccessBlock};
use serde_json::{Value as Json, json};

use super::access::{Bucket, Object, Reason, Request};
use super::action::Action;
use super::context::Key;
use super::pattern::matches_wildcard;
use super::policy::{Holder, POLICY_BYTES_MAX, Policy, S3_ARN};
use super::principal::{Identity, Principal, Session};

fn document(statements: &Json) -> String {
    json!({"Version": "2012-10-17", "Statement": statements}).to_string()
}

/// A statement that allows everything, with some elements replaced. A null removes an element.
fn statement(changes: Json) -> Json {
    let mut all = json!({"Effect": "Allow", "Action": "s3:*", "Resource": "*"});
    let (Json::Object(members), Json::Object(changes)) = (&mut all, changes) else {
        unreachable!()
    };
    members.extend(changes);
    members.retain(|_, value| !value.is_null());
    all
}

fn identity(name: &str, statements: Option<Json>) -> Identity {
    let policy = statements
        .map(|statements| document(&statements))
        .unwrap_or_default();
    Identity::of_key(
        &KeyRecord {
            name: name.into(),
            policy,
            ..KeyRecord::default()
        },
        "id".into(),
    )
}

fn key(name: &str, statements: Option<Json>) -> Principal {
    Principal::Key(identity(name, statements).into())
}

fn decide(
    principal: &Principal,
    bucket: Option<Bucket<'_>>,
    (action, path): (&str, &str),
    context: &[(&str, &str)],
) -> (bool, Reason) {
    let context: Vec<_> = context
        .iter()
        .map(|(key, value)| (Key::parse(key).unwrap(), value.to_string()))
        .collect();
    let action = Action::named(action).unwrap();
    let resource = &format!("{S3_ARN}{path}");
    let decision = Request {
        principal,
        action,
        resource,
        bucket,
        object: Object::Missing,
        context: &context,
    }
    .decide();
    (decision.is_allowed, decision.reason)
}

const GET: (&str, &str) = ("s3:GetObject", "b/k");

#[test]
fn an_element_that_is_not_understood_is_refused() {
    for (changes, named) in [
        (json!({"Effect": "allow"}), "allow"),
        (
            json!({"Effect": "Deny", "Action": "s3:GetObjet"}),
            "GetObjet",
        ),
        (json!({"Effect": "Deny", "Action": "admin:*"}), "admin"),
        (
            json!({"Action": null, "NotAction": "s3:GetObjet"}),
            "GetObjet",
        ),
        (json!({"Action": "GetObject"}), "GetObject"),
        (json!({"Action": []}), "empty"),
        (json!({"NotAction": "s3:GetObject"}), "NotAction"),
        (json!({"Resource": null}), "Resource"),
        (json!({"Resource": "bucket/*"}), "bucket/*"),
        (
            json!({"Resource": "arn:aws:s3:::b/${aws:nobody}"}),
            "aws:nobody",
        ),
        (
            json!({"Resource": "arn:aws:s3:::b/${aws:username"}),
            "no closing brace",
        ),
        (
            json!({"Resource": "arn:aws:s3:::b/${aws:Referer}"}),
            "cannot be a variable",
        ),
        (json!({"Principal": "*"}), "Principal"),
        (json!({"Conditions": {}}), "Conditions"),
        (
            json!({"Condition": {"StringEqual": {"s3:prefix": "a"}}}),
            "StringEqual",
        ),
        (
            json!({"Condition": {"NotStringEquals": {"s3:prefix": "a"}}}),
            "NotStringEquals",
        ),
        (
            json!({"Condition": {"StringEquals": {"aws:SourceVpc": "a"}}}),
            "aws:SourceVpc",
        ),
        (json!({"Condition": {"StringEquals": {}}}), "no key"),
        (
            json!({"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/33"}}}),
            "/33",
        ),
        (
            json!({"Condition": {"NumericLessThan": {"s3:max-keys": "NaN"}}}),
            "NaN",
        ),
        (
            json!({"Condition": {"Bool": {"aws:SecureTransport": "no"}}}),
            "no",
        ),
        (
            json!({"Action": "s3:DeleteObject", "Condition": {"Null": {"s3:ExistingObjectTag/a": true}}}),
            "Existing",
        ),
    ] {
        let refusal = Policy::parse(&document(&statement(changes)), Holder::Key)
            .unwrap_err()
            .to_string();
        assert!(
            refusal.starts_with("statement 1") && refusal.contains(named),
            "{named}: {refusal}"
        );
    }
    for changes in [
        json!({}),
        json!({"NotPrincipal": "*"}),
        json!({"Principal": {"AWS": "arn:aws:iam::111122223333:root"}}),
        json!({"Principal": {"Service": "logging.s3.amazonaws.com"}}),
        json!({"Principal": "*", "Resource": "arn:aws:s3:::other/*"}),
    ] {
        assert!(Policy::parse(&document(&statement(changes)), Holder::Bucket("b")).is_err());
    }
    let twice = r#"{"Statement": {"Effect": "Deny", "Effect": "Allow", "Action": "s3:*", "Resource": "*"}}"#;
    let long = document(&statement(json!({"Sid": "s".repeat(POLICY_BYTES_MAX)})));
    let slow = document(&statement(
        json!({"Resource": format!("{S3_ARN}*{}", "?".repeat(300))}),
    ));
    for text in [twice, &long, &slow, &"[".repeat(10_000), "", "{}"] {
        assert!(Policy::parse(text, Holder::Key).is_err());
    }
}

#[test]
fn conditions_follow_the_rules_for_absent_and_repeated_keys() {
    const TAGS: &str = "s3:RequestObjectTagKeys";
    for (operator, name, wanted, values, holds) in [
        ("StringEquals", "s3:prefix", json!("a*"), &["ab"][..], false),
        ("StringEquals", "s3:prefix", json!("a"), &[], false),
        ("StringEqualsIfExists", "s3:prefix", json!("a"), &[], true),
        ("StringNotEquals", "s3:prefix", json!("a"), &[], true),
        (
            "StringNotEquals",
            "s3:prefix",
            json!(["a", "b"]),
            &["b"],
            false,
        ),
        (
            "StringEqualsIgnoreCase",
            "S3:Prefix",
            json!("É"),
            &["é"],
            true,
        ),
        (
            "StringLike",
            "s3:prefix",
            json!("home/${aws:username}/*"),
            &["home/ann/x"],
            true,
        ),
        ("StringLike", "s3:prefix", json!("${*}"), &["a"], false),
        (
            "StringEquals",
            "s3:prefix",
            json!("${jwt:sub}"),
            &[""],
            false,
        ),
        (
            "StringEquals",
            "s3:prefix",
            json!("${jwt:sub, 'none'}"),
            &["none"],
            true,
        ),
        (
            "ForAllValues:StringEquals",
            TAGS,
            json!(["a", "b"]),
            &[],
            true,
        ),
        (
            "ForAllValues:StringEquals",
            TAGS,
            json!(["a", "b"]),
            &["a", "c"],
            false,
        ),
        ("ForAnyValue:StringEquals", TAGS, json!("a"), &[], false),
        (
            "ForAnyValue:StringNotEquals",
            TAGS,
            json!("a"),
            &["a", "c"],
            true,
        ),
        ("Null", "s3:prefix", json!(true), &[], true),
        ("Null", "s3:prefix", json!("true"), &[""], false),
    ] {
        assert_condition(operator, name, wanted, values, holds);
    }
}

#[test]
fn conditions_compare_booleans_numbers_dates_and_addresses() {
    for (operator, name, wanted, values, holds) in [
        (
            "Bool",
            "aws:SecureTransport",
            json!("False"),
            &["false"][..],
            true,
        ),
        (
            "NumericLessThanEquals",
            "s3:max-keys",
            json!(10),
            &["9"],
            true,
        ),
        ("NumericLessThan", "s3:max-keys", json!(10), &["x"], false),
        (
            "DateLessThan",
            "aws:CurrentTime",
            json!("2030-01-01"),
            &["2029-12-31T23:59:59Z"],
            true,
        ),
        (
            "IpAddress",
            "aws:SourceIp",
            json!("10.0.0.0/8"),
            &["::ffff:10.1.2.3"],
            true,
        ),
        (
            "NotIpAddress",
            "aws:SourceIp",
            json!(["10.0.0.0/8", "::1"]),
            &["11.0.0.1"],
            true,
        ),
    ] {
        assert_condition(operator, name, wanted, values, holds);
    }
}

/// Asserts whether a condition with the value `wanted` holds for a request in which the key `name`
/// has these `values`.
fn assert_condition(
    operator: &str,
    name: &str,
    wanted: serde_json::Value,
    values: &[&str],
    holds: bool,
) {
    let caller = key(
        "ann",
        Some(statement(json!({"Condition": {operator: {name: wanted}}}))),
    );
    let context: Vec<_> = values.iter().map(|value| (name, *value)).collect();
    assert_eq!(
        decide(&caller, None, GET, &context).0,
        holds,
        "{operator} {wanted} {values:?}"
    );
}

#[test]
fn a_value_that_is_too_long_to_compare_escapes_no_deny() {
    let deny = statement(
        json!({"Effect": "Deny", "Condition": {"StringLike": {"aws:Referer": "*evil*"}}}),
    );
    let caller = key("ann", Some(json!([statement(json!({})), deny])));
    assert!(decide(&caller, None, GET, &[("aws:Referer", "good")]).0);
    assert!(
        !decide(
            &caller,
            None,
            GET,
            &[("aws:Referer", &format!("{}evil", "a".repeat(5000)))]
        )
        .0
    );
}

#[test]
fn a_wildcard_in_the_value_of_a_variable_grants_nothing() {
    let caller = key(
        "*",
        Some(statement(
            json!({"Resource": "arn:aws:s3:::b/${aws:username}"}),
        )),
    );
    assert!(
        decide(&caller, None, ("s3:GetObject", "b/*"), &[]).0 && !decide(&caller, None, GET, &[]).0
    );
    assert!(
        !matches_wildcard(&format!("{}b", "*a".repeat(500)), &"a".repeat(1000)),
        "in polynomial time"
    );
}

#[test]
fn a_bucket_policy_decides_together_with_the_policies_of_the_caller() {
    let root = Principal::Root("id".into());
    let nobody = Principal::Anonymous;
    let ann = key("ann", None);
    let bob = key("bob", Some(statement(json!({}))));
    let user =
        |name: &str| json!({"AWS": format!("arn:aws:iam::{}:user/{name}", crate::ACCOUNT_ID)});
    let allowed = |changes: Json, restrict_policy: bool, request| {
        let policy = Policy::parse(&document(&statement(changes)), Holder::Bucket("b")).unwrap();
        let public_access_block = Some(PublicAccessBlock {
            restrict_policy,
            ..PublicAccessBlock::default()
        });
        let record = &BucketRecord {
            public_access_block,
            ..BucketRecord::default()
        };
        let bucket = Some(Bucket {
            record,
            policy: Some(&policy),
        });
        [&root, &nobody, &ann, &bob].map(|caller| u8::from(decide(caller, bucket, request, &[]).0))
    };
    assert_eq!(allowed(json!({"Principal": "*"}), false, GET), [1, 1, 1, 1]);
    assert_eq!(allowed(json!({"Principal": "*"}), true, GET), [1, 0, 1, 1]);
    assert_eq!(
        allowed(json!({"Principal": user("ann")}), true, GET),
        [1, 0, 1, 1]
    );
    assert_eq!(
        allowed(json!({"Principal": {"AWS": crate::ACCOUNT_ID}}), false, GET),
        [1, 0, 0, 1]
    );
    assert_eq!(
        allowed(json!({"Effect": "Deny", "Principal": "*"}), false, GET),
        [0, 0, 0, 0]
    );
    assert_eq!(
        allowed(
            json!({"Effect": "Deny", "NotPrincipal": user("bob")}),
            false,
            GET
        ),
        [0, 0, 0, 1]
    );
    let put_policy = ("s3:PutBucketPolicy", "b");
    assert_eq!(
        allowed(
            json!({"Effect": "Deny", "Principal": "*"}),
            false,
            put_policy
        ),
        [1, 0, 0, 0]
    );
    assert_eq!(
        allowed(json!({"Principal": "*"}), false, put_policy),
        [1, 0, 1, 1]
    );
}

#[test]
fn a_session_has_what_both_its_key_and_its_policy_allow() {
    let policy = Policy::parse(
        &document(&statement(json!({"Action": "s3:GetObject"}))),
        Holder::Key,
    )
    .ok();
    let session = Some(Session {
        name: "s".into(),
        token: Vec::new(),
        caller: "ann".into(),
        issued_ms: 0,
        policy,
        web_identity: None,
        person: None,
    });
    let own = identity(
        "ann",
        Some(statement(json!({"Resource": "arn:aws:s3:::b/*"}))),
    );
    for (base, reads_all) in [(own, false), (Identity::of_root("id".into()), true)] {
        let caller = Principal::Key(
            Identity {
                session: session.clone(),
                ..base
            }
            .into(),
        );
        assert!(decide(&caller, None, GET, &[]).0);
        assert_eq!(
            decide(&caller, None, ("s3:GetObject", "other/k"), &[]).0,
            reads_all
        );
        assert_eq!(
            decide(&caller, None, ("s3:PutBucketPolicy", "b"), &[]),
            (false, Reason::NoSessionAllow)
        );
    }
}

#[test]
fn a_policy_is_public_unless_a_condition_names_its_callers() {
    for (condition, is_public) in [
        (
            json!({"StringLike": {"aws:Referer": "https://a.example/*"}}),
            true,
        ),
        (
            json!({"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}),
            false,
        ),
        (json!({"IpAddress": {"aws:SourceIp": "0.0.0.0/1"}}), true),
        (
            json!({"NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}}),
            true,
        ),
        (json!({"StringEquals": {"aws:username": "ann"}}), false),
        (
            json!({"StringEqualsIfExists": {"aws:username": "ann"}}),
            true,
        ),
        (json!({"StringEquals": {"aws:userid": "anonymous"}}), true),
    ] {
        let text = document(&statement(
            json!({"Principal": "*", "Condition": condition}),
        ));
        assert_eq!(
            Policy::parse(&text, Holder::Bucket("b"))
                .unwrap()
                .is_public(),
            is_public,
            "{condition}"
        );
    }
}

#[test]
fn a_stored_policy_that_cannot_be_parsed_denies_everything() {
    let record = KeyRecord {
        is_admin: true,
        policy: "{\"Later\": 1}".into(),
        ..KeyRecord::default()
    };
    assert!(
        !decide(
            &Principal::Key(Identity::of_key(&record, "id".into()).into()),
            None,
            GET,
            &[]
        )
        .0
    );
}

fn any_statement() -> impl Strategy<Value = Json> {
    let actions = subsequence(
        vec![
            "s3:*",
            "s3:GetObject",
            "s3:Get*",
            "s3:PutObject",
            "s3:Delete*",
        ],
        1..3,
    );
    let paths = ["b/*", "b/k", "b/d/*", "b/?", "b/*.txt", "other/*"];
    let resources = subsequence(paths.map(|path| format!("{S3_ARN}{path}")).to_vec(), 1..3);
    let conditions = [
        ("StringEquals", "aws:Referer", json!(["one", "two"])),
        ("StringNotEquals", "aws:Referer", json!("one")),
        ("StringLike", "aws:Referer", json!("t*")),
        ("StringNotLike", "aws:Referer", json!("?ne")),
        ("StringEqualsIgnoreCase", "aws:Referer", json!("ONE")),
        ("NumericLessThan", "s3:max-keys", json!(10)),
        ("NumericGreaterThanEquals", "s3:max-keys", json!(10)),
        ("Bool", "aws:SecureTransport", json!(true)),
        ("IpAddress", "aws:SourceIp", json!("10.0.0.0/8")),
        ("NotIpAddress", "aws:SourceIp", json!("10.1.0.0/16")),
    ];
    let names = (
        select(&["Allow", "Allow", "Deny"][..]),
        select(&["Action", "NotAction"][..]),
        select(&["Resource", "NotResource"][..]),
    );
    (
        names,
        actions,
        resources,
        subsequence(conditions.to_vec(), 0..3),
    )
        .prop_map(|(names, actions, resources, conditions)| {
            let mut statement = json!({"Effect": names.0, names.1: actions, names.2: resources});
            for (operator, key, values) in conditions {
                statement["Condition"][operator][key] = values;
            }
            statement
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn evaluation_agrees_with_iam_rs(
        statements in prop::collection::vec(any_statement(), 1..4),
        action in select(&["s3:GetObject", "s3:GetObjectTagging", "s3:PutObject", "s3:DeleteObject"][..]),
        path in select(&["b/k", "b/kk", "b/d/a.txt", "other/k"][..]),
        referer in select(&["one", "two", "One", "three"][..]),
        address in select(&["10.1.0.1", "10.2.0.1", "11.0.0.1"][..]),
        max_keys in 9..12u8,
        is_secure: bool,
    ) {
        let context = iam_rs::Context::new()
            .with_string("aws:Referer", referer)
            .with_string("aws:SourceIp", address)
            .with_number("s3:max-keys", max_keys.into())
            .with_boolean("aws:SecureTransport", is_secure);
        let caller = iam_rs::Principal::Aws(iam_rs::PrincipalId::String("arn:aws:iam::111122223333:user/ann".into()));
        let resource = iam_rs::Arn::parse(&format!("{S3_ARN}{path}")).unwrap();
        let request = iam_rs::IAMRequest::new_with_context(caller, action, resource, context);
        let statements = Json::from(statements);
        let theirs = iam_rs::evaluate_policy(&iam_rs::IAMPolicy::from_json(&document(&statements)).unwrap(), &request);
        let max_keys = max_keys.to_string();
        let is_secure = is_secure.to_string();
        let context = [
            ("aws:Referer", referer),
            ("aws:SourceIp", address),
            ("s3:max-keys", &max_keys),
            ("aws:SecureTransport", &is_secure),
        ];
        let ours = match decide(&key("ann", Some(statements)), None, (action, path), &context) {
            (true, _) => iam_rs::Decision::Allow,
            (false, Reason::NoAllow) => iam_rs::Decision::NotApplicable,
            (false, _) => iam_rs::Decision::Deny,
        };
        prop_assert_eq!(ours, theirs.unwrap());
    }
}

#[test]
fn every_operation_is_authorised_on_the_kind_of_resource_that_its_action_needs() {
    use super::fit::ResourceKind;
    use crate::operation::{Operation, ROWS, Target};
    for row in ROWS {
        let Some(action) = row.action else { continue };
        let expected = match (row.operation, row.target) {
            (Operation::RenameObject, _) => ResourceKind::Bucket,
            (Operation::DeleteObjects, _) | (_, Target::Object) => ResourceKind::Object,
            (_, Target::Bucket | Target::Control) => ResourceKind::Bucket,
            (_, Target::Service | Target::Any) => ResourceKind::Service,
        };
        assert_eq!(ResourceKind::of(action), expected, "{}", row.name);
    }
}

/// Regression: a Deny of `s3:DeleteObject` on the bucket's ARN, without `/*`, was stored and
/// protected nothing.
#[test]
fn a_statement_that_can_never_take_effect_is_refused_but_still_loads() {
    for (actions, path, fits) in [
        (json!("s3:DeleteObject"), "b", false),
        (json!("s3:DeleteObject"), "b/", false),
        (json!("s3:ListBucket"), "b/*", false),
        (json!(["s3:DeleteObject", "s3:DeleteBucket"]), "b/*", false),
        (json!("s3:PutObject*"), "b", false),
        (json!("s3:ListAllMyBuckets"), "b", false),
        (json!("s3:Delete*"), "b", true),
        (json!(["s3:DeleteObject", "s3:DeleteBucket"]), "b*", true),
        (json!("s3:GetObject"), "b/${aws:username}", true),
    ] {
        let resource = format!("{S3_ARN}{path}");
        for effect in ["Allow", "Deny"] {
            let mut one = json!({"Effect": effect, "Action": actions, "Resource": resource});
            assert_eq!(
                Policy::parse(&document(&one), Holder::Key).is_ok(),
                fits || effect == "Allow",
                "{one}"
            );
            one["Principal"] = json!("*");
            assert_eq!(
                Policy::parse(&document(&one), Holder::Bucket("b")).is_ok(),
                fits,
                "{one}"
            );
        }
    }
    let condition = json!({"StringLike": {"s3:prefix": "secret/*"}});
    let idle =
        statement(json!({"Effect": "Deny", "Action": "s3:GetObject", "Condition": condition}));
    assert!(
        Policy::parse(&document(&idle), Holder::Key)
            .unwrap_err()
            .to_string()
            .contains("s3:prefix")
    );
    let stored = key("old", Some(json!([idle, statement(json!({}))])));
    assert!(decide(&stored, None, GET, &[]).0);
}

/// Regression: one action that had the key was enough, so `s3:GetObject` next to `s3:ListBucket`
/// was stored and never denied.
#[test]
fn a_deny_is_refused_if_an_action_escapes_its_condition() {
    for (actions, operator, keys, fits) in [
        ("GetObject ListBucket", "StringLike", "prefix", false),
        (
            "DeleteObject PutObjectTagging",
            "StringEquals",
            "ExistingObjectTag/keep",
            false,
        ),
        (
            "PutObjectRetention PutBucketObjectLockConfiguration",
            "StringEquals",
            "object-lock-mode",
            false,
        ),
        (
            "DeleteObject DeleteObjectVersion",
            "StringEquals",
            "VersionId",
            false,
        ),
        (
            "PutBucketTagging",
            "StringEquals",
            "RequestObjectTag/a",
            false,
        ),
        ("DeleteObject", "StringEquals", "if-none-match", false),
        ("PutBucketPolicy", "StringEquals", "x-amz-acl", false),
        ("ListMultipartUploadParts", "StringLike", "prefix", false),
        ("*", "StringLike", "prefix x-amz-acl", false),
        (
            "ListBucket ListBucketVersions ListBucketMultipartUploads",
            "StringLike",
            "prefix",
            true,
        ),
        ("*", "StringLike", "prefix", true),
        // These deny every read.
        ("GetObject ListBucket", "StringNotLike", "prefix", true),
        (
            "GetObject PutObject",
            "StringEqualsIfExists",
            "RequestObjectTag/a",
            true,
        ),
        // These shapes are widely published.
        (
            "GetBucketAcl GetObjectAcl PutBucketAcl PutObjectAcl",
            "StringEquals",
            "x-amz-acl",
            true,
        ),
        (
            "GetObject PutObjectTagging",
            "StringEquals",
            "ExistingObjectTag/av-status",
            true,
        ),
        (
            "PutObject ReplicateObject",
            "StringEquals",
            "object-lock-mode",
            true,
        ),
        (
            "CreateBucket",
            "StringNotEquals",
            "x-amz-object-ownership",
            true,
        ),
    ] {
        let actions: Vec<_> = actions
            .split(' ')
            .map(|name| format!("s3:{name}"))
            .collect();
        let mut deny = statement(json!({"Effect": "Deny", "Action": actions}));
        for key in keys.split(' ') {
            deny["Condition"][operator][format!("s3:{key}")] = json!("a");
        }
        let parsed = Policy::parse(&document(&deny), Holder::Key);
        assert_eq!(parsed.is_ok(), fits, "{deny}: {parsed:?}");
        let stored = key("old", Some(json!([deny, statement(json!({}))])));
        assert!(
            decide(&stored, None, ("s3:GetBucketLocation", "b"), &[]).0,
            "{deny}"
        );
    }
    // Only a listing has a prefix, and it needs the bucket as its resource.
    let condition = json!({"StringLike": {"s3:prefix": "secret/*"}});
    let on_objects = statement(
        json!({"Effect": "Deny", "Resource": "arn:aws:s3:::b/*", "Condition": condition}),
    );
    assert!(Policy::parse(&document(&on_objects), Holder::Key).is_err());
}

/// Regression: a tenant granted itself `s3:ReplicateObject`, and backdated a locked version.
#[test]
fn a_bucket_policy_can_deny_replication_but_not_allow_it() {
    let holder = Holder::Bucket("b");
    for action in ["s3:ReplicateObject", "S3:replicatedelete", "s3:Replicate*"] {
        let text = |effect: &str| {
            let members = json!({"Effect": effect, "Principal": "*", "Action": action, "Resource": "arn:aws:s3:::b/*"});
            document(&members)
        };
        assert!(Policy::parse(&text("Deny"), holder).is_ok());
        assert!(Policy::parse(&text("Allow"), holder).is_err());
        let stored = Policy::stored(&text("Allow"), holder);
        for action in [Action::REPLICATE_OBJECT, Action::REPLICATE_DELETE] {
            assert!(!stored.may_allow(&key("tenant", None), action));
        }
    }
}
