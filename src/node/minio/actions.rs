//! Maps each of Hamster's actions to the actions that MinIO checks for the same requests. Each entry is a *gate*. The
//! reference is MinIO's RELEASE.2025-01-20, with which tests/cluster/changes/test_import_minio.py compares the results.

/// What MinIO matches the resources of a statement against.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Service,
    Bucket,
    Object,
    /// MinIO matches the bucket, and Hamster the object.
    ObjectsOfBucket,
}

/// How MinIO authorises the requests for which Hamster checks `action`.
pub(super) struct Gate {
    pub(super) action: &'static str,
    pub(super) target: Target,
    /// MinIO's actions. An Allow of any of them allows the request, and a Deny of any denies it. If the list is empty,
    /// MinIO checks `action`.
    minio_actions: &'static [&'static str],
    /// A further MinIO action whose Deny denies the request, but whose Allow does not allow it.
    pub(super) also_denied_by: Option<&'static str>,
}

impl Gate {
    /// Returns the gate of an action that MinIO checks under the same name.
    pub(super) const fn same(action: &'static str, target: Target) -> Gate {
        Gate::by(action, target, &[])
    }

    /// Returns the gate of an action for which MinIO checks `minio_actions` instead.
    pub(super) const fn by(
        action: &'static str,
        target: Target,
        minio_actions: &'static [&'static str],
    ) -> Gate {
        Gate {
            action,
            target,
            minio_actions,
            also_denied_by: None,
        }
    }

    /// Returns a gate that matches Hamster's action by its own name and resource; `None` if this gate already does.
    pub(super) fn by_own_name(&self) -> Option<Gate> {
        let target = match self.target {
            Target::ObjectsOfBucket => Target::Object,
            target => target,
        };
        let is_renamed = !self.minio_actions().contains(&self.action);
        is_renamed.then(|| Gate::same(self.action, target))
    }

    pub(super) fn minio_actions(&self) -> &[&'static str] {
        if self.minio_actions.is_empty() {
            std::slice::from_ref(&self.action)
        } else {
            self.minio_actions
        }
    }
}

/// The actions that Hamster allows to every reader of an object unless they are denied. MinIO needs an Allow for each
/// gate.
pub(super) const IMPLIED_BY_READING: [Gate; 3] = [
    Gate::same("s3:GetObjectAttributes", Target::Object),
    Gate::same("s3:GetObjectVersionAttributes", Target::Object),
    Gate::by(
        "s3:GetObjectVersionAttributes",
        Target::Object,
        &["s3:GetObjectVersion"],
    ),
];

/// The actions that a translation can allow.
pub(super) const GATES: &[Gate] = &[
    Gate::same("s3:ListAllMyBuckets", Target::Service),
    Gate::same("s3:CreateBucket", Target::Bucket),
    Gate::same("s3:DeleteBucket", Target::Bucket),
    Gate::same("s3:DeleteBucketPolicy", Target::Bucket),
    Gate::same("s3:GetBucketLocation", Target::Bucket),
    Gate::same("s3:GetBucketNotification", Target::Bucket),
    Gate::same("s3:GetBucketObjectLockConfiguration", Target::Bucket),
    Gate::same("s3:GetBucketPolicy", Target::Bucket),
    Gate::same("s3:GetBucketPolicyStatus", Target::Bucket),
    Gate::same("s3:GetBucketTagging", Target::Bucket),
    Gate::same("s3:GetBucketVersioning", Target::Bucket),
    Gate::same("s3:GetEncryptionConfiguration", Target::Bucket),
    Gate::same("s3:GetLifecycleConfiguration", Target::Bucket),
    Gate::same("s3:GetReplicationConfiguration", Target::Bucket),
    Gate::same("s3:ListBucket", Target::Bucket),
    Gate::same("s3:ListBucketMultipartUploads", Target::Bucket),
    Gate::same("s3:PutBucketNotification", Target::Bucket),
    Gate::same("s3:PutBucketObjectLockConfiguration", Target::Bucket),
    Gate::same("s3:PutBucketPolicy", Target::Bucket),
    Gate::same("s3:PutBucketTagging", Target::Bucket),
    Gate::same("s3:PutBucketVersioning", Target::Bucket),
    Gate::same("s3:PutEncryptionConfiguration", Target::Bucket),
    Gate::same("s3:PutLifecycleConfiguration", Target::Bucket),
    Gate::same("s3:PutReplicationConfiguration", Target::Bucket),
    Gate::same("s3:AbortMultipartUpload", Target::Object),
    Gate::same("s3:BypassGovernanceRetention", Target::Object),
    Gate::same("s3:DeleteObject", Target::Object),
    Gate::same("s3:DeleteObjectTagging", Target::Object),
    Gate::same("s3:GetObject", Target::Object),
    Gate::same("s3:GetObjectLegalHold", Target::Object),
    Gate::same("s3:GetObjectRetention", Target::Object),
    Gate::same("s3:GetObjectTagging", Target::Object),
    Gate::same("s3:ListMultipartUploadParts", Target::Object),
    Gate::same("s3:PutObject", Target::Object),
    Gate::same("s3:PutObjectLegalHold", Target::Object),
    Gate::same("s3:PutObjectRetention", Target::Object),
    Gate::same("s3:PutObjectTagging", Target::Object),
    // MinIO authorises a request with a version id by the action without `Version`.
    Gate::by("s3:GetObjectVersion", Target::Object, &["s3:GetObject"]),
    Gate::by(
        "s3:DeleteObjectVersionTagging",
        Target::Object,
        &["s3:DeleteObjectTagging"],
    ),
    Gate::by(
        "s3:GetObjectVersionTagging",
        Target::Object,
        &["s3:GetObjectTagging"],
    ),
    Gate::by(
        "s3:PutObjectVersionTagging",
        Target::Object,
        &["s3:PutObjectTagging"],
    ),
    Gate {
        also_denied_by: Some("s3:DeleteObjectVersion"),
        ..Gate::by(
            "s3:DeleteObjectVersion",
            Target::Object,
            &["s3:DeleteObject"],
        )
    },
    Gate::by(
        "s3:ListBucketVersions",
        Target::Bucket,
        &["s3:ListBucketVersions", "s3:ListBucket"],
    ),
    // For the settings that MinIO only pretends to have, it checks the actions for bucket policies.
    Gate::by(
        "s3:GetAccelerateConfiguration",
        Target::Bucket,
        &["s3:GetBucketPolicy"],
    ),
    Gate::by("s3:GetBucketAcl", Target::Bucket, &["s3:GetBucketPolicy"]),
    Gate::by(
        "s3:GetBucketLogging",
        Target::Bucket,
        &["s3:GetBucketPolicy"],
    ),
    Gate::by(
        "s3:GetBucketRequestPayment",
        Target::Bucket,
        &["s3:GetBucketPolicy"],
    ),
    Gate::by(
        "s3:GetBucketWebsite",
        Target::Bucket,
        &["s3:GetBucketPolicy"],
    ),
    Gate::by("s3:PutBucketAcl", Target::Bucket, &["s3:PutBucketPolicy"]),
    Gate::by(
        "s3:GetObjectAcl",
        Target::ObjectsOfBucket,
        &["s3:GetBucketPolicy"],
    ),
    Gate::by(
        "s3:GetObjectVersionAcl",
        Target::ObjectsOfBucket,
        &["s3:GetBucketPolicy"],
    ),
    // MinIO has other names for these actions.
    Gate::by("s3:GetBucketCORS", Target::Bucket, &["s3:GetBucketCors"]),
    Gate::by("s3:TagResource", Target::Bucket, &["s3:PutBucketTagging"]),
    Gate {
        also_denied_by: Some("s3:DeleteBucketCors"),
        ..Gate::by("s3:PutBucketCORS", Target::Bucket, &["s3:PutBucketCors"])
    },
];

/// Hamster's remaining actions. No translation allows them, but a bucket's policy or an ACL can, so a translated Deny
/// must include them.
pub(super) const ONLY_DENIED: &[Gate] = &[
    Gate::same("s3:DeleteBucketWebsite", Target::Bucket),
    Gate::same("s3:GetAnalyticsConfiguration", Target::Bucket),
    Gate::same("s3:GetBucketDefaultStorageClass", Target::Bucket),
    Gate::same("s3:GetBucketOwnershipControls", Target::Bucket),
    Gate::same("s3:GetBucketPublicAccessBlock", Target::Bucket),
    Gate::same("s3:GetIntelligentTieringConfiguration", Target::Bucket),
    Gate::same("s3:GetInventoryConfiguration", Target::Bucket),
    Gate::same("s3:GetMetricsConfiguration", Target::Bucket),
    Gate::same("s3:ListTagsForResource", Target::Bucket),
    Gate::same("s3:PutBucketDefaultStorageClass", Target::Bucket),
    Gate::same("s3:PutBucketOwnershipControls", Target::Bucket),
    Gate::same("s3:PutBucketPublicAccessBlock", Target::Bucket),
    Gate::same("s3:PutBucketRequestPayment", Target::Bucket),
    Gate::same("s3:PutBucketWebsite", Target::Bucket),
    Gate::same("s3:ReadBucketHistory", Target::Bucket),
    Gate::same("s3:UntagResource", Target::Bucket),
    Gate::same("s3:PutObjectAcl", Target::Object),
    Gate::same("s3:PutObjectVersionAcl", Target::Object),
];

/// MinIO's actions for requests that Hamster authorises with `s3:ListBucket`. They cannot be denied separately.
pub(super) const PART_OF_LISTING: [&str; 2] = ["s3:HeadBucket", "s3:ListenBucketNotification"];

/// Returns the gates of all actions that a translation can deny.
pub(super) fn deniable() -> impl Iterator<Item = &'static Gate> {
    GATES.iter().chain(&IMPLIED_BY_READING).chain(ONLY_DENIED)
}

/// MinIO's actions that correspond to none of Hamster's.
const WITHOUT_GATE: [&str; 11] = [
    "s3:ForceDeleteBucket",
    "s3:GetObjectVersionForReplication",
    "s3:HeadBucket",
    "s3:ListenBucketNotification",
    "s3:ListenNotification",
    "s3:PutObjectFanOut",
    "s3:ReplicateDelete",
    "s3:ReplicateObject",
    "s3:ReplicateTags",
    "s3:ResetBucketReplicationState",
    "s3:RestoreObject",
];

/// Returns the S3 actions that a MinIO policy can name. Some appear more than once.
pub(super) fn all() -> impl Iterator<Item = &'static str> {
    let mut names = WITHOUT_GATE.to_vec();
    for gate in deniable() {
        names.push(gate.action);
        names.extend(gate.minio_actions());
        names.extend(gate.also_denied_by);
    }
    names.into_iter()
}

/// The actions of MinIO's admin API. A user with any Deny does not count as an administrator, and so may use none of
/// them, except those for its own service accounts.
const ADMIN_ACTIONS: &str = "\
    AddUserToGroup AttachUserOrGroupPolicy BandwidthMonitor CancelBatchJob ClusterInfo ConfigUpdate ConsoleLog \
    CreatePolicy CreateServiceAccount CreateUser DataUsageInfo Decommission DeletePolicy DeleteUser DescribeBatchJob \
    DisableGroup DisableUser DriveInfo DriveList EnableGroup EnableUser ExportBucketMetadata ExportIAM ForceUnlock \
    GenerateBatchJob GetBucketQuota GetBucketTarget GetGroup GetPolicy GetQOSConfig GetUser Heal \
    ImportBucketMetadata ImportIAM InspectData KMSCreateKey KMSKeyStatus LicenseInfo ListBatchJobs ListGroups \
    ListServiceAccounts ListTemporaryAccounts ListTier ListUserPolicies ListUsers NodeInfo NodeList OBDInfo PoolInfo \
    PoolList Profiling Prometheus Rebalance RemoveServiceAccount RemoveUserFromGroup ReplicationDiff ServerInfo \
    ServerTrace ServerUpdate ServiceCordon ServiceFreeze ServiceRestart ServiceStop SetBucketQuota SetBucketTarget \
    SetInfo SetQOSConfig SetTier SiteReplicationAdd SiteReplicationDisable SiteReplicationInfo \
    SiteReplicationOperation SiteReplicationRemove SiteReplicationResync StartBatchJob StorageInfo TopLocksInfo \
    UpdatePolicyAssociation UpdateServiceAccount";

/// The STS actions that a Deny can name. A user never makes an `AssumeRoleWithWebIdentity` request.
const STS_ACTIONS: &str = "AssumeRole AssumeRoleWithWebIdentity GetSessionToken";

/// Returns the actions of the admin API and of STS that a policy can deny.
pub(super) fn of_other_services() -> impl Iterator<Item = String> {
    let services = [("admin", ADMIN_ACTIONS), ("sts", STS_ACTIONS)].into_iter();
    services.flat_map(|(service, names)| {
        names
            .split(' ')
            .map(move |name| format!("{service}:{name}"))
    })
}
