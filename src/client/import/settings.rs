//! Creates a bucket in Hamster, and copies its settings. Lifecycle rules and policies are adapted, and the other
//! documents are passed on as the source sends them.

use std::sync::atomic::Ordering;

use hamster_node::minio;
use s3::IMPORT_HEADER;
use s3::iam::policy::{Holder, Policy, S3_ARN};
use serde::Deserialize;
use serde_json::Value;

use super::{Bucket, Event, Severity, Side, lifecycle, server};
use crate::copier::client::{Failure, Result, parse, retry};
use crate::copier::listing::ServerKind;

/// The settings that are copied after the objects. Each has its query parameter, and a text that appears in its
/// document if the setting is configured. The policy is last, because it may deny the requests for the other settings.
const SETTINGS: [(&str, &str); 8] = [
    ("tagging", "<Tag>"),
    ("cors", "<CORSRule>"),
    ("website", "<WebsiteConfiguration"),
    ENCRYPTION,
    OWNERSHIP,
    PUBLIC_ACCESS_BLOCK,
    LIFECYCLE,
    POLICY,
];
/// The settings that an import cannot copy, in the same form.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("replication", "<Rule>"),
    ("notification", "<Event>"),
    ("logging", "<LoggingEnabled>"),
    ACL,
];

const ENCRYPTION: (&str, &str) = ("encryption", "<SSEAlgorithm>");
pub(super) const ACL: (&str, &str) = ("acl", "<URI>");
pub(super) const OWNERSHIP: (&str, &str) = ("ownershipControls", "<ObjectOwnership>");
pub(super) const PUBLIC_ACCESS_BLOCK: (&str, &str) =
    ("publicAccessBlock", "<PublicAccessBlockConfiguration");
pub(super) const LIFECYCLE: (&str, &str) = ("lifecycle", "<Rule>");
pub(super) const POLICY: (&str, &str) = ("policy", "\"Statement\"");
pub(super) const VERSIONING: (&str, &str) = ("versioning", "<Status>");
pub(super) const OBJECT_LOCK: (&str, &str) = ("object-lock", "<ObjectLockEnabled>");

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Versioning {
    status: String,
}

/// A setting of the source, adapted for Hamster.
pub(super) struct Adapted {
    /// The adapted document; `None` if nothing of the setting is left.
    pub(super) document: Option<String>,
    /// A sentence for each way in which the document differs from the source's.
    pub(super) differences: Vec<String>,
}

impl Bucket<'_> {
    /// Returns the document of a setting; `None` if the setting is not configured, or the server does not support it.
    pub(super) fn setting(&self, side: Side, (name, mark): (&str, &str)) -> Result<Option<String>> {
        match self.call(side, "GET", "", &[(name, "")]).fetch() {
            // MinIO does not support logging, but its response has an example configuration in an XML comment.
            Ok((_, document)) if name == "logging" && document.contains("<!--") => Ok(None),
            Ok((_, document)) => Ok(Some(document).filter(|document| document.contains(mark))),
            Err(failure)
                if matches!(failure.status(), Some(404 | 405 | 501))
                    && !failure.is("NoSuchBucket") =>
            {
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    pub(super) fn set(&self, name: &str, document: &str) -> Result<()> {
        if self.importer.options.is_dry_run {
            let note = format!(
                "the {name} setting of {} would be set as at the source",
                self.target_name
            );
            self.importer.send(Event::Note(note));
            return Ok(());
        }
        retry(Failure::is_transient, || {
            self.call(Side::Target, "PUT", "", &[(name, "")])
                .send_document(document)
        })?;
        Ok(())
    }

    /// Sets `is_versioned` from the source's versioning setting, and returns the document of that setting.
    pub(super) fn read_versioning(&mut self) -> Result<Option<String>> {
        let versioning = self.setting(Side::Source, VERSIONING)?;
        self.is_versioned = versioning.is_some();
        Ok(versioning)
    }

    /// Creates the bucket in Hamster, and copies the settings that must precede its versions: versioning and Object
    /// Lock.
    pub(super) fn prepare(&mut self) -> Result<()> {
        let versioning = self.read_versioning()?;
        let lock = self.setting(Side::Source, OBJECT_LOCK)?;
        self.has_lock = lock.is_some();
        self.source_kind = server::kind_of(&self.importer.source, self.name)?;

        self.create()?;
        if self.exists_in_target {
            self.had_objects = self.list_target().under("").next().transpose()?.is_some();
        }
        self.check_target(versioning.as_deref(), lock.as_deref())?;

        if self.source_kind != ServerKind::Hamster
            && self
                .setting(Side::Source, ENCRYPTION)
                .is_ok_and(|setting| setting.is_some())
        {
            self.importer.note_once(
                "the source encrypts a bucket, but its copies are encrypted \
                 only if `hamster encrypt` was run before",
            );
        }
        if self.name != self.target_name && self.importer.options.merges {
            self.report_difference(
                "the policies of users still name this bucket, but its objects \
                 now fall under the policies for the new bucket: correct the policies by hand",
            );
        } else if self.name != self.target_name {
            self.report_difference(format!(
                "the policies of users still name this bucket, so they do not apply to the new bucket: run `hamster \
                 key import-minio` with --rename {}={}",
                self.name, self.target_name
            ));
        }

        if let Some(xml) = versioning {
            if xml.contains("<Exclude") {
                self.report_difference(
                    "Hamster keeps the versions of all keys, including keys \
                     that the source excludes from versioning",
                );
            }
            let Versioning { status } = parse(&xml)?;
            self.set(
                "versioning",
                &format!(
                    "<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>"
                ),
            )?;
        }
        if let Some(lock) = lock {
            self.set("object-lock", &lock)?;
        }
        Ok(())
    }

    /// Creates the bucket unless it exists, and checks that the target server accepts imports.
    fn create(&mut self) -> Result<()> {
        if s3::name::BucketName::parse(self.target_name).is_err() {
            return Err(Failure::Invalid(
                "Hamster accepts only bucket names that are valid at AWS: import this bucket alone, and rename it \
                 with --to-bucket"
                    .to_owned(),
            ));
        }

        // Check the server before creating the bucket, so that a server that cannot be the target does not get one.
        // Hamster rejects the import header on this request, and other servers ignore it.
        let probe = self
            .importer
            .target
            .call("GET", "", "", &[("max-buckets", "1")]);
        match probe.headers([(IMPORT_HEADER, "check")]).fetch_headers() {
            Err(failure) if failure.is("InvalidArgument") => {}
            response => return Err(unfit_target(response.err())),
        }

        let is_dry_run = self.importer.options.is_dry_run;
        if !is_dry_run
            && let Err(failure) = self.call(Side::Target, "PUT", "", &[]).fetch()
            && !failure.is("BucketAlreadyOwnedByYou")
        {
            return Err(failure);
        }

        // On this request, Hamster returns the import header to confirm that it supports imports. Another server would
        // ignore the header, and give every copy the current time.
        let check = self
            .call(Side::Target, "HEAD", "", &[])
            .headers([(IMPORT_HEADER, "check")]);
        match check.fetch_headers() {
            Ok(headers) if headers.contains_key(IMPORT_HEADER) => Ok(()),
            Err(failure) if is_dry_run && failure.status() == Some(404) => {
                self.exists_in_target = false;
                Ok(())
            }
            response => Err(unfit_target(response.err())),
        }
    }

    fn report_difference(&self, reason: impl Into<String>) {
        self.report(Severity::Differs, None, reason.into());
    }

    /// Copies the remaining settings, after the objects.
    pub(super) fn finish(&self) -> Result<()> {
        if self.importer.options.merges {
            self.report_difference(
                "with --merge, its policy, lifecycle rules and other settings \
                 are not copied, and those in Hamster stay",
            );
            return Ok(());
        }
        if !self.importer.options.prefix.is_empty() {
            self.importer.note_once(
                "with --prefix, a bucket's policy, lifecycle rules and other \
                 settings are not copied, because they concern all its keys",
            );
            return Ok(());
        }

        for setting @ (name, _) in UNSUPPORTED.into_iter().chain(SETTINGS) {
            let reason = match self.copy_setting(setting) {
                Ok(None) => continue,
                Ok(Some(reason)) => reason.to_owned(),
                Err(failure) if failure.is_transient() => return Err(failure),
                // If Hamster's earlier setting stays in force, report a failure rather than a difference: an earlier
                // policy may allow more than the source does now, and earlier lifecycle rules may delete more.
                Err(failure) if self.target_has_setting(setting)? => {
                    self.report(
                        Severity::Failed,
                        None,
                        format!("its earlier {name} setting stays in force in Hamster: {failure}"),
                    );
                    continue;
                }
                Err(failure) => failure.to_string(),
            };
            self.report_difference(format!("its {name} setting was not carried over: {reason}"));
        }

        self.report_implicit_cors()
    }

    /// Reports a difference if the source allows cross-origin requests although the bucket has no CORS rule.
    fn report_implicit_cors(&self) -> Result<()> {
        const ANY_ORIGIN: &str = "the source allows browsers from any origin without a CORS rule, and Hamster does \
                                  not; for this bucket and all others, run `hamster tune --default-cors '*'`, or \
                                  give that flag your origins";

        if self
            .setting(Side::Source, ("cors", "<CORSRule>"))?
            .is_some()
            || server::has_cors_rules(&self.importer.target, self.target_name)?
        {
            return Ok(());
        }

        if server::allows_any_origin(&self.importer.source, self.name)? {
            if self.importer.is_first_mention(ANY_ORIGIN) {
                self.report_difference(ANY_ORIGIN);
            }
        } else if self.source_kind == ServerKind::Minio {
            self.importer.note_once(
                "MinIO has a list of CORS origins (cors_allow_origin) that the \
                 import cannot read: give it to `hamster tune --default-cors`",
            );
        }
        Ok(())
    }

    /// Whether a setting is configured for the bucket in Hamster. Only the settings that can be absent count, because
    /// Hamster reports a default for the others.
    pub(super) fn target_has_setting(&self, setting @ (name, _): (&str, &str)) -> Result<bool> {
        Ok(self.exists_in_target
            && ["tagging", "cors", "website", "lifecycle", "policy"].contains(&name)
            && self.setting(Side::Target, setting)?.is_some())
    }

    /// Copies one setting. If the setting is not copied, returns the reason.
    fn copy_setting(&self, setting @ (name, _): (&str, &str)) -> Result<Option<&'static str>> {
        let original = self.setting(Side::Source, setting)?;
        let is_set_at_source = original.is_some();
        let document = match original {
            Some(_) if name == "acl" => {
                return Ok(Some("it has grants to groups; replace them with a policy"));
            }
            Some(_) if matches!(name, "replication" | "notification") => {
                return Ok(Some(
                    "it names the source's targets; add them with `hamster target add`, and set the rules again",
                ));
            }
            Some(_) if UNSUPPORTED.contains(&setting) => {
                return Ok(Some("Hamster does not have this feature"));
            }
            Some(_) if name == "lifecycle" && self.is_incomplete.load(Ordering::Relaxed) => {
                return Ok(Some(
                    "some versions are still missing, and its rules would act as if all had been copied",
                ));
            }
            Some(_) if setting == PUBLIC_ACCESS_BLOCK => {
                let blocks_more = self.tighten_block()?;
                return Ok(blocks_more
                    .then_some("Hamster's setting blocks more, and an import never loosens it"));
            }
            Some(original) if setting == OWNERSHIP && self.may_revive_grants(&original)? => {
                return Ok(Some(
                    "turning ACLs on could revive the grants of objects in Hamster, so do that by hand",
                ));
            }
            Some(original) => {
                let adapted = self.adapt(name, original)?;
                for difference in adapted.differences {
                    self.report_difference(difference);
                }
                adapted.document
            }
            None => None,
        };

        if let Some(document) = document {
            self.protect_own_versions(setting, Some(&document))?;
            // Without the source's public access block, the policy could grant more than it does there.
            if setting == POLICY && self.allows_everyone(&document) {
                self.tighten_block()?;
            }

            // Do not set an unchanged policy again, because the public access block may by now reject it.
            if setting != POLICY || !self.has_setting(setting, &document)? {
                self.set(name, &document)?;
            }
            return Ok(None);
        }

        if !self.target_has_setting(setting)? {
            return Ok(None);
        }
        // Removing a setting that the source does not have needs `--delete`. If the source has the setting but nothing
        // of it is left after adapting it, the empty result replaces Hamster's setting as any other content would.
        if !is_set_at_source && !self.importer.options.deletes {
            return Ok(Some("only Hamster has this setting; --delete removes it"));
        }

        self.protect_own_versions(setting, None)?;
        if !self.importer.options.is_dry_run {
            self.call(Side::Target, "DELETE", "", &[(name, "")])
                .fetch()?;
        }
        self.report(
            Severity::Deleted,
            None,
            format!("the source has no {name} setting that Hamster can apply"),
        );
        Ok(None)
    }

    /// Adapts the document of a source's setting, so that it has the same meaning in Hamster as at the source.
    pub(super) fn adapt(&self, name: &str, original: String) -> Result<Adapted> {
        match name {
            "lifecycle" => lifecycle::keep_known(&original, self.source_kind),
            "policy" => self.adapt_policy(original),
            _ => Ok(Adapted {
                document: Some(original),
                differences: Vec::new(),
            }),
        }
    }

    fn adapt_policy(&self, original: String) -> Result<Adapted> {
        let mut differences = Vec::new();
        let document = if self.source_kind == ServerKind::Minio {
            let translated = minio::bucket_policy(&original, self.name, self.target_name)
                .map_err(Failure::Invalid)?;
            differences = translated.differences;
            translated.json
        } else if self.name != self.target_name {
            Some(rename_bucket(&original, self.name, self.target_name)?)
        } else {
            Some(original)
        };

        if let Some(text) = &document {
            // Hamster's server makes the same check, but a dry run does not send the policy to it.
            let policy = Policy::parse(text, Holder::Bucket(self.target_name))
                .map_err(|why| Failure::Invalid(format!("Hamster refuses it ({why})")))?;
            differences.extend(policy.warnings());
        }

        Ok(Adapted {
            document,
            differences: differences
                .iter()
                .map(|difference| format!("in its policy, {difference}"))
                .collect(),
        })
    }
}

/// Returns the error for a target server that did not answer a check as Hamster answers an administrator.
fn unfit_target(failure: Option<Failure>) -> Failure {
    match failure {
        Some(failure) if failure.is_transient() || failure.status().is_none() => failure,
        Some(failure) if failure.status() == Some(403) => Failure::Invalid(format!(
            "Hamster needs the root credentials, or an admin key without a policy: {failure}"
        )),
        _ => Failure::Invalid(
            "--to must be a Hamster cluster whose nodes all support `hamster import`".to_owned(),
        ),
    }
}

/// Replaces the name of a bucket in the resources of its policy.
fn rename_bucket(policy: &str, old: &str, new: &str) -> Result<String> {
    let mut json: Value = serde_json::from_str(policy)
        .map_err(|error| Failure::Invalid(format!("cannot parse it: {error}")))?;
    for statement in items(json.get_mut("Statement")) {
        for element in ["Resource", "NotResource"] {
            for resource in items(statement.get_mut(element)) {
                let path = resource.as_str().and_then(|arn| arn.strip_prefix(S3_ARN));
                if let Some(rest) = path.and_then(|path| path.strip_prefix(old))
                    && (rest.is_empty() || rest.starts_with(['/', '*']))
                {
                    *resource = format!("{S3_ARN}{new}{rest}").into();
                }
            }
        }
    }
    Ok(json.to_string())
}

/// Returns the items of a JSON array. Any other value counts as a single item.
fn items(value: Option<&mut Value>) -> &mut [Value] {
    match value {
        Some(Value::Array(items)) => items,
        Some(other) => std::slice::from_mut(other),
        None => &mut [],
    }
}
