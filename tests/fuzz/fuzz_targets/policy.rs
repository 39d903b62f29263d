//! Fuzzes the parsers of access policies and of the policies of forms. Memory is proportional to the text, evaluation
//! ends, and a policy that is not public grants nothing to an anonymous caller.
#![no_main]

use hamster_fuzz::{base64, bounded};
use libfuzzer_sys::fuzz_target;
use s3::auth::post_policy::PostPolicy;
use s3::http::form::Fields;
use s3::iam::access::{Bucket, Object, Request};
use s3::iam::action::Action;
use s3::iam::context::Key;
use s3::iam::policy::{Holder, Policy};
use s3::iam::principal::Principal;

fuzz_target!(|data: &[u8]| {
    let limit = 512 * data.len() + 65_536;
    let encoded = base64(data);
    if let Ok(policy) = bounded(limit, || PostPolicy::parse(&encoded)) {
        assert!(
            policy
                .check(
                    &Fields::from([("x-amz-meta-\u{1}never named".to_owned(), String::new())]),
                    0
                )
                .is_err()
        );
    }
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let of_key = bounded(limit, || Policy::parse(text, Holder::Key));
    let Ok(policy) = bounded(limit, || Policy::parse(text, Holder::Bucket("b"))) else {
        return;
    };
    assert!(
        of_key.is_err(),
        "only the policy of a bucket names principals"
    );
    let context = &vec![
        (Key::Header("referer"), "aé*a".repeat(50)),
        (Key::RequestTagKeys, "1".to_owned()),
    ];
    let bucket = Some(Bucket {
        record: &Default::default(),
        policy: Some(&policy),
    });
    for (action, resource) in [
        (Action::GET_OBJECT, "arn:aws:s3:::b/ké"),
        (Action::LIST_BUCKET, "arn:aws:s3:::b"),
    ] {
        let principal = &Principal::Anonymous;
        let decision = Request {
            principal,
            action,
            resource,
            bucket,
            object: Object::Missing,
            context,
        }
        .decide();
        assert!(!decision.is_allowed || policy.is_public());
    }
});
