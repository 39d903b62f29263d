//! The actions that policies can name (AWS, "Actions, resources, and condition keys for Amazon
//! S3").

use std::fmt;
use std::ops::{BitAnd, BitOr, Not};
use std::sync::LazyLock;

/// All actions. Some belong to features that Hamster does not have, and are listed so that policies written for AWS are
/// accepted.
const NAMES: &[&str] = &[
    "s3-object-lambda:WriteGetObjectResponse",
    "s3:AbortMultipartUpload",
    "s3:BypassGovernanceRetention",
    "s3:CreateBucket",
    "s3:CreateBucketMetadataTableConfiguration",
    "s3:DeleteBucket",
    "s3:DeleteBucketMetadataTableConfiguration",
    "s3:DeleteBucketPolicy",
    "s3:DeleteBucketWebsite",
    "s3:DeleteObject",
    "s3:DeleteObjectAnnotation",
    "s3:DeleteObjectTagging",
    "s3:DeleteObjectVersion",
    "s3:DeleteObjectVersionTagging",
    "s3:GetAccelerateConfiguration",
    "s3:GetAnalyticsConfiguration",
    "s3:GetBucketAbac",
    "s3:GetBucketAcl",
    "s3:GetBucketCORS",
    "s3:GetBucketDefaultStorageClass",
    "s3:GetBucketLocation",
    "s3:GetBucketLogging",
    "s3:GetBucketMetadataTableConfiguration",
    "s3:GetBucketNotification",
    "s3:GetBucketObjectLockConfiguration",
    "s3:GetBucketOwnershipControls",
    "s3:GetBucketPolicy",
    "s3:GetBucketPolicyStatus",
    "s3:GetBucketPublicAccessBlock",
    "s3:GetBucketRequestPayment",
    "s3:GetBucketTagging",
    "s3:GetBucketVersioning",
    "s3:GetBucketWebsite",
    "s3:GetEncryptionConfiguration",
    "s3:GetIntelligentTieringConfiguration",
    "s3:GetInventoryConfiguration",
    "s3:GetLifecycleConfiguration",
    "s3:GetMetricsConfiguration",
    "s3:GetObject",
    "s3:GetObjectAcl",
    "s3:GetObjectAnnotation",
    "s3:GetObjectAttributes",
    "s3:GetObjectLegalHold",
    "s3:GetObjectRetention",
    "s3:GetObjectTagging",
    "s3:GetObjectTorrent",
    "s3:GetObjectVersion",
    "s3:GetObjectVersionAcl",
    "s3:GetObjectVersionAttributes",
    "s3:GetObjectVersionForReplication",
    "s3:GetObjectVersionTagging",
    "s3:GetObjectVersionTorrent",
    "s3:GetReplicationConfiguration",
    "s3:ListAllMyBuckets",
    "s3:ListBucket",
    "s3:ListBucketMultipartUploads",
    "s3:ListBucketVersions",
    "s3:ListMultipartUploadParts",
    "s3:ListObjectAnnotations",
    "s3:ListTagsForResource",
    "s3:ObjectOwnerOverrideToBucketOwner",
    "s3:PutAccelerateConfiguration",
    "s3:PutAnalyticsConfiguration",
    "s3:PutBucketAbac",
    "s3:PutBucketAcl",
    "s3:PutBucketCORS",
    "s3:PutBucketDefaultStorageClass",
    "s3:PutBucketLogging",
    "s3:PutBucketNotification",
    "s3:PutBucketObjectLockConfiguration",
    "s3:PutBucketOwnershipControls",
    "s3:PutBucketPolicy",
    "s3:PutBucketPublicAccessBlock",
    "s3:PutBucketRequestPayment",
    "s3:PutBucketTagging",
    "s3:PutBucketVersioning",
    "s3:PutBucketWebsite",
    "s3:PutEncryptionConfiguration",
    "s3:PutIntelligentTieringConfiguration",
    "s3:PutInventoryConfiguration",
    "s3:PutLifecycleConfiguration",
    "s3:PutMetricsConfiguration",
    "s3:PutObject",
    "s3:PutObjectAcl",
    "s3:PutObjectAnnotation",
    "s3:PutObjectLegalHold",
    "s3:PutObjectRetention",
    "s3:PutObjectTagging",
    "s3:PutObjectVersionAcl",
    "s3:PutObjectVersionTagging",
    "s3:PutReplicationConfiguration",
    "s3:ReadBucketHistory",
    "s3:ReplicateDelete",
    "s3:ReplicateObject",
    "s3:ReplicateTags",
    "s3:RestoreObject",
    "s3:TagResource",
    "s3:UntagResource",
    "s3:UpdateBucketMetadataAnnotationTableConfiguration",
    "s3:UpdateBucketMetadataInventoryTableConfiguration",
    "s3:UpdateBucketMetadataJournalTableConfiguration",
    "s3:UpdateObjectEncryption",
    "s3express:CreateSession",
    "s3express:ListAllMyDirectoryBuckets",
    "sts:AssumeRole",
];

/// One more than the length of the longest name.
const POSITIONS: usize = 56;

/// An index from characters and lengths to the sets of actions whose names have them. It allows a pattern to be matched
/// against all names in one pass. A policy can have thousands of patterns, and matching each pattern against each name
/// would stall a core.
struct NameIndex {
    /// For each ASCII character and position, the set of lower-cased names with that character at
    /// that position.
    names_by_letter: Vec<[u128; POSITIONS]>,
    /// For each length, the set of names of that length.
    names_by_length: [u128; POSITIONS],
}

static NAME_INDEX: LazyLock<NameIndex> = LazyLock::new(|| {
    let mut name_index = NameIndex {
        names_by_letter: vec![[0; POSITIONS]; 128],
        names_by_length: [0; POSITIONS],
    };
    for (number, name) in NAMES.iter().enumerate() {
        name_index.names_by_length[name.len()] |= 1 << number;
        for (position, letter) in name.bytes().enumerate() {
            name_index.names_by_letter[usize::from(letter.to_ascii_lowercase())][position] |=
                1 << number;
        }
    }
    name_index
});

/// An action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Action(u8);

#[allow(missing_docs)]
impl Action {
    pub const ASSUME_ROLE: Action = Action::of("sts:AssumeRole");
    pub const ABORT_MULTIPART_UPLOAD: Action = Action::of("s3:AbortMultipartUpload");
    pub const BYPASS_GOVERNANCE_RETENTION: Action = Action::of("s3:BypassGovernanceRetention");
    pub const CREATE_BUCKET: Action = Action::of("s3:CreateBucket");
    pub const DELETE_BUCKET_POLICY: Action = Action::of("s3:DeleteBucketPolicy");
    pub const DELETE_OBJECT: Action = Action::of("s3:DeleteObject");
    pub const DELETE_OBJECT_VERSION: Action = Action::of("s3:DeleteObjectVersion");
    pub const GET_BUCKET_ACL: Action = Action::of("s3:GetBucketAcl");
    pub const GET_BUCKET_LOCATION: Action = Action::of("s3:GetBucketLocation");
    pub const GET_BUCKET_POLICY: Action = Action::of("s3:GetBucketPolicy");
    pub const GET_OBJECT: Action = Action::of("s3:GetObject");
    pub const GET_OBJECT_ACL: Action = Action::of("s3:GetObjectAcl");
    pub const GET_OBJECT_ATTRIBUTES: Action = Action::of("s3:GetObjectAttributes");
    pub const GET_OBJECT_LEGAL_HOLD: Action = Action::of("s3:GetObjectLegalHold");
    pub const GET_OBJECT_RETENTION: Action = Action::of("s3:GetObjectRetention");
    pub const GET_OBJECT_TAGGING: Action = Action::of("s3:GetObjectTagging");
    pub const GET_OBJECT_VERSION: Action = Action::of("s3:GetObjectVersion");
    pub const GET_OBJECT_VERSION_ACL: Action = Action::of("s3:GetObjectVersionAcl");
    pub const LIST_ALL_MY_BUCKETS: Action = Action::of("s3:ListAllMyBuckets");
    pub const LIST_BUCKET: Action = Action::of("s3:ListBucket");
    pub const LIST_BUCKET_MULTIPART_UPLOADS: Action = Action::of("s3:ListBucketMultipartUploads");
    pub const LIST_BUCKET_VERSIONS: Action = Action::of("s3:ListBucketVersions");
    pub const LIST_MULTIPART_UPLOAD_PARTS: Action = Action::of("s3:ListMultipartUploadParts");
    pub const PUT_BUCKET_ACL: Action = Action::of("s3:PutBucketAcl");
    pub const PUT_BUCKET_OBJECT_LOCK_CONFIGURATION: Action =
        Action::of("s3:PutBucketObjectLockConfiguration");
    pub const PUT_BUCKET_OWNERSHIP_CONTROLS: Action = Action::of("s3:PutBucketOwnershipControls");
    pub const PUT_BUCKET_POLICY: Action = Action::of("s3:PutBucketPolicy");
    pub const PUT_BUCKET_VERSIONING: Action = Action::of("s3:PutBucketVersioning");
    pub const PUT_OBJECT: Action = Action::of("s3:PutObject");
    pub const PUT_OBJECT_ACL: Action = Action::of("s3:PutObjectAcl");
    pub const PUT_OBJECT_LEGAL_HOLD: Action = Action::of("s3:PutObjectLegalHold");
    pub const PUT_OBJECT_RETENTION: Action = Action::of("s3:PutObjectRetention");
    pub const PUT_OBJECT_TAGGING: Action = Action::of("s3:PutObjectTagging");
    pub const PUT_OBJECT_VERSION_ACL: Action = Action::of("s3:PutObjectVersionAcl");
    pub const READ_BUCKET_HISTORY: Action = Action::of("s3:ReadBucketHistory");
    pub const REPLICATE_DELETE: Action = Action::of("s3:ReplicateDelete");
    pub const REPLICATE_OBJECT: Action = Action::of("s3:ReplicateObject");
    pub const TAG_RESOURCE: Action = Action::of("s3:TagResource");
}

impl Action {
    /// Returns the action with this name, whatever its case.
    pub const fn named(name: &str) -> Option<Action> {
        let mut index = 0;
        while index < NAMES.len() {
            if NAMES[index].eq_ignore_ascii_case(name) {
                return Some(Action(index as u8));
            }
            index += 1;
        }
        None
    }

    /// Like [`Action::named`], for constants: an unknown name fails the build.
    pub(crate) const fn of(name: &str) -> Action {
        Action::named(name).expect("every operation needs an action from the list in iam/action.rs")
    }

    /// The action's name, such as `s3:GetObject`.
    pub fn name(self) -> &'static str {
        NAMES[usize::from(self.0)]
    }

    /// The action that replaces this action in a request with a version id.
    pub fn of_version(self) -> Action {
        const PAIRS: [(Action, Action); 8] = [
            (
                Action::GET_OBJECT_ATTRIBUTES,
                Action::of("s3:GetObjectVersionAttributes"),
            ),
            (Action::GET_OBJECT, Action::GET_OBJECT_VERSION),
            (Action::DELETE_OBJECT, Action::DELETE_OBJECT_VERSION),
            (Action::GET_OBJECT_ACL, Action::GET_OBJECT_VERSION_ACL),
            (Action::PUT_OBJECT_ACL, Action::PUT_OBJECT_VERSION_ACL),
            (
                Action::GET_OBJECT_TAGGING,
                Action::of("s3:GetObjectVersionTagging"),
            ),
            (
                Action::PUT_OBJECT_TAGGING,
                Action::of("s3:PutObjectVersionTagging"),
            ),
            (
                Action::of("s3:DeleteObjectTagging"),
                Action::of("s3:DeleteObjectVersionTagging"),
            ),
        ];
        PAIRS
            .iter()
            .find(|(plain, _)| *plain == self)
            .map_or(self, |(_, of_version)| *of_version)
    }

    /// Whether this is one of the `s3:Get*` actions.
    pub fn is_get(self) -> bool {
        self.name().starts_with("s3:Get")
    }

    /// Whether conditions on the tags of the existing object apply to this action. As at AWS, they
    /// do not apply to writing or deleting an object.
    pub fn sees_object_tags(self) -> bool {
        let name = self.name();
        let changes_object = name.starts_with("s3:PutObject") && self != Action::PUT_OBJECT;
        let deletes_tags = name.starts_with("s3:DeleteObject") && name.ends_with("Tagging");
        name.starts_with("s3:GetObject") || changes_object || deletes_tags
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A set of actions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ActionSet(pub(super) u128);

const _: () = assert!(NAMES.len() <= u128::BITS as usize);

impl ActionSet {
    pub(super) const ALL: ActionSet = ActionSet(u128::MAX);

    /// The actions that match a pattern with wildcards, whatever its case.
    pub(super) fn matching(pattern: &str) -> ActionSet {
        if let Some(action) = Action::named(pattern) {
            return ActionSet(1 << action.0);
        }

        // For each length, the names whose prefix of that length matches the pattern so far.
        let mut matched = [0; POSITIONS];
        matched[0] = u128::MAX;
        for letter in pattern.bytes() {
            if letter == b'*' {
                for length in 1..POSITIONS {
                    matched[length] |= matched[length - 1];
                }
                continue;
            }

            if letter != b'?' {
                let Some(names_by_letter) = NAME_INDEX
                    .names_by_letter
                    .get(usize::from(letter.to_ascii_lowercase()))
                else {
                    return ActionSet(0);
                };
                for position in 0..POSITIONS {
                    matched[position] &= names_by_letter[position];
                }
            }

            // The character consumes one position, so each match becomes one character longer.
            matched.copy_within(..POSITIONS - 1, 1);
            matched[0] = 0;
        }

        // A name matches if the pattern has matched its whole length.
        let mut action_bits = 0;
        for (names, names_by_length) in matched.iter().zip(&NAME_INDEX.names_by_length) {
            action_bits |= names & names_by_length;
        }
        ActionSet(action_bits)
    }

    /// The actions that match any of the patterns.
    pub(super) fn matching_any(patterns: &[&str]) -> ActionSet {
        patterns.iter().fold(ActionSet::default(), |all, pattern| {
            all | ActionSet::matching(pattern)
        })
    }

    pub(super) fn such_that(is_member: impl Fn(Action) -> bool) -> ActionSet {
        let members = ActionSet::ALL.iter().filter(|action| is_member(*action));
        ActionSet(members.fold(0, |all, action| all | (1 << action.0)))
    }

    /// Adds the S3 Control actions that are equivalent to an action of this set. A policy that denies access to a
    /// bucket's tags may predate the S3 Control actions, but must apply to them too.
    pub(super) fn with_control_equivalents(self) -> ActionSet {
        const GET_TAGS: Action = Action::of("s3:GetBucketTagging");
        const PUT_TAGS: Action = Action::of("s3:PutBucketTagging");
        const PAIRS: [(Action, Action); 3] = [
            (GET_TAGS, Action::of("s3:ListTagsForResource")),
            (PUT_TAGS, Action::TAG_RESOURCE),
            (PUT_TAGS, Action::of("s3:UntagResource")),
        ];

        let mut all = self;
        for (action, equivalent) in PAIRS {
            if self.contains(action) {
                all.0 |= 1 << equivalent.0;
            }
        }
        all
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn without(self, action: Action) -> ActionSet {
        ActionSet(self.0 & !(1 << action.0))
    }

    pub(super) fn contains(self, action: Action) -> bool {
        self.0 & (1 << action.0) != 0
    }

    pub(super) fn iter(self) -> impl Iterator<Item = Action> {
        (0..NAMES.len() as u8)
            .map(Action)
            .filter(move |action| self.contains(*action))
    }
}

impl BitAnd for ActionSet {
    type Output = ActionSet;

    fn bitand(self, other: ActionSet) -> ActionSet {
        ActionSet(self.0 & other.0)
    }
}

impl BitOr for ActionSet {
    type Output = ActionSet;

    fn bitor(self, other: ActionSet) -> ActionSet {
        ActionSet(self.0 | other.0)
    }
}

impl Not for ActionSet {
    type Output = ActionSet;

    fn not(self) -> ActionSet {
        ActionSet(!self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iam::pattern::matches_wildcard;

    proptest::proptest! {
        #[test]
        fn all_names_at_once_match_as_each_does_alone(pattern in "(s3:|\\*|\\*|\\?|Get|OBJECT|e|t|acl|ü){1,5}") {
            let set = ActionSet::matching(&pattern);
            for (number, name) in (0..).zip(NAMES) {
                let expected = matches_wildcard(&pattern.to_ascii_lowercase(), &name.to_ascii_lowercase());
                proptest::prop_assert_eq!(set.contains(Action(number)), expected, "{}", name);
            }
        }
    }
}
