//! Translates MinIO's users and policies into Hamster's keys and policies. Does no I/O.
//!
//! MinIO writes policies in AWS's JSON, but gives them a different meaning: `bucket/*` also matches the bucket,
//! `s3:GetObject` and `s3:DeleteObject` also cover versions, and a bucket's policy applies only to anonymous callers. A
//! policy is therefore not copied. It is evaluated for each of Hamster's actions as MinIO would evaluate it, and the
//! result is written as a new policy.
//!
//! A translation never grants more than its original. A part that cannot be translated is left out if it is in an
//! Allow, and is widened if it is in a Deny. Each such part is reported. A Deny is kept even if the policy does not
//! allow the action.

pub(crate) mod accounts;
mod actions;
mod conditions;
mod document;
pub mod export;
mod resources;
mod rights;

use document::Document;
use rights::{Caller, Rights};
use s3::iam::policy::S3_ARN;

const CANNED_DIFFERENCE: &str = "what everyone may do now includes keys without rights of their \
     own, and GetObjectAttributes, but no request for versions";

/// The differences that concern all translated policies.
pub const GENERAL_DIFFERENCES: [&str; 8] = [
    "the keys are independent of each other: disabling, revoking or limiting USER does not affect \
     the keys USER+ID of its service accounts",
    "an upload or a copy with tags also needs s3:PutObjectTagging, which MinIO does not ask for",
    "a missing object gives 404 to a caller with s3:ListBucket and 403 to others, where MinIO asks for s3:GetObject",
    "GetObjectAttributes with a version id also needs s3:GetObject",
    "a Deny also applies to the actions for ACLs that it matches, where MinIO checks those for a bucket's policy",
    "only an admin key may set an object's ACL, which MinIO accepts and ignores",
    "a key that may set a bucket's policy or CORS rules can do more with them: MinIO applies a \
     policy only to anonymous callers, and takes no rules",
    "ListBuckets also shows the buckets whose objects a key's policy names, and gives an empty \
     list where MinIO refuses",
];

/// A translated bucket policy.
pub struct BucketPolicy {
    /// The policy; `None` if the original has no effect.
    pub json: Option<String>,
    /// The parts that differ from the original, one sentence each.
    pub differences: Vec<String>,
}

/// A bucket that has another name in Hamster.
#[derive(Clone)]
pub struct Rename {
    /// Its name at MinIO.
    pub old: String,
    /// Its name in Hamster.
    pub new: String,
}

/// Translates the policy of a bucket that is named `old` in MinIO and `new` in Hamster. As an exception, a policy from
/// `mc anonymous set`, which only makes objects public, is kept untranslated.
///
/// # Errors
/// Fails if the text is not a MinIO policy.
pub fn bucket_policy(text: &str, old: &str, new: &str) -> Result<BucketPolicy, String> {
    let mut document: Document = serde_json::from_str(text)
        .map_err(|error| format!("cannot understand MinIO's policy: {error}"))?;

    if document.is_canned(old) {
        // Keep the statements, because `mc anonymous` can remove only those that it recognises as its own.
        return Ok(BucketPolicy {
            json: Some(text.replace(&format!("{S3_ARN}{old}"), &format!("{S3_ARN}{new}"))),
            differences: vec![CANNED_DIFFERENCE.to_owned()],
        });
    }

    if old != new {
        document.rename_buckets(
            &[Rename {
                old: old.to_owned(),
                new: new.to_owned(),
            }],
            Caller::Anonymous,
        );
    }
    let rights = Rights::of(document.statements(), Caller::Anonymous);
    Ok(BucketPolicy {
        json: rights.to_policy(),
        differences: rights.differences.into_iter().collect(),
    })
}

#[cfg(test)]
mod tests;
