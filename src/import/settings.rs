//! Creates a bucket in Hamster, and copies its settings. Their documents are passed on as the source sends them.

use std::sync::atomic::Ordering;

use s3::IMPORT_HEADER;
use serde::Deserialize;

use super::client::{Client, Failure, Outcome, parse, retry};
use super::{Bucket, Severity};

/// The settings that are copied after the objects: the parameter of each, and a text that its document has if it is set. The
/// policy is last, because it may deny the other requests.
const SETTINGS: [(&str, &str); 7] = [
    ("tagging", "<Tag>"),
    ("cors", "<CORSRule>"),
    ("encryption", "<SSEAlgorithm>"),
    ("ownershipControls", "<ObjectOwnership>"),
    ("publicAccessBlock", "<PublicAccessBlockConfiguration"),
    ("lifecycle", "<Rule>"),
    ("policy", "\"Statement\""),
];
/// The settings that Hamster does not have, in the same form.
const UNSUPPORTED: [(&str, &str); 5] = [
    ("replication", "<Rule>"),
    ("notification", "<Event>"),
    ("website", "<WebsiteConfiguration"),
    ("logging", "<LoggingEnabled>"),
    ("acl", "<URI>"),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Versioning {
    status: Option<String>,
}

impl Bucket<'_> {
    /// Returns the document of a setting; `None` if it is not set, or the server does not have it.
    fn setting(&self, client: &Client, (name, mark): (&str, &str)) -> Outcome<Option<String>> {
        match client.call("GET", self.name, "", &[(name, "")]).fetch() {
            // MinIO's document for a feature that it lacks has an example in a comment.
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

    fn set(&self, name: &str, document: &str) -> Outcome<()> {
        retry(Failure::is_transient, || {
            self.importer
                .target
                .call("PUT", self.name, "", &[(name, "")])
                .send_document(document)
        })?;
        Ok(())
    }

    /// Creates the bucket, with the settings that its versions need.
    pub(super) fn prepare(&mut self) -> Outcome<()> {
        let source = &self.importer.source;
        let target = &self.importer.target;
        let versioning = self.setting(source, ("versioning", "<Status>"))?;
        if versioning
            .as_ref()
            .is_some_and(|xml| xml.contains("<Exclude"))
        {
            self.report(
                Severity::Differs,
                None,
                "Hamster keeps the versions of all keys, including keys that the source excludes \
                 from versioning"
                    .to_owned(),
            );
        }
        let status = versioning
            .map(|xml| parse::<Versioning>(&xml))
            .transpose()?
            .and_then(|versioning| versioning.status);
        let lock = self.setting(source, ("object-lock", "<ObjectLockEnabled>"))?;
        self.is_versioned = status.is_some();
        self.has_lock = lock.is_some();
        match target.call("PUT", self.name, "", &[]).fetch() {
            Err(failure) if !failure.is("BucketAlreadyOwnedByYou") => return Err(failure),
            _ => {}
        }
        // Another server would ignore the header, and give every copy the present time.
        match target
            .call("HEAD", self.name, "", &[])
            .headers([(IMPORT_HEADER, "check")])
            .fetch()
        {
            Ok((headers, _)) if headers.contains_key(IMPORT_HEADER) => {}
            Err(failure) if failure.is_transient() => return Err(failure),
            Err(failure) if failure.status() == Some(403) => {
                return Err(Failure::Invalid(
                    "Hamster needs the root credential, or an admin key without a policy"
                        .to_owned(),
                ));
            }
            _ => {
                return Err(Failure::Invalid(
                    "--to must be a Hamster cluster whose nodes all support `hamster import`"
                        .to_owned(),
                ));
            }
        }
        if let Some(status) = status {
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

    /// Copies the other settings.
    pub(super) fn finish(&self) -> Outcome<()> {
        for setting @ (name, _) in UNSUPPORTED.into_iter().chain(SETTINGS) {
            let reason = match self.copy_setting(setting) {
                Ok(None) => continue,
                Ok(Some(reason)) => reason.to_owned(),
                Err(failure) if failure.is_transient() => return Err(failure),
                // An earlier policy may allow more than the source does now, and earlier rules may delete more.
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
            self.report(
                Severity::Differs,
                None,
                format!("its {name} setting was not carried over: {reason}"),
            );
        }
        Ok(())
    }

    /// Whether the bucket in Hamster has a setting that can be absent. Hamster reports a default for the others.
    fn target_has_setting(&self, setting @ (name, _): (&str, &str)) -> Outcome<bool> {
        Ok(["tagging", "cors", "lifecycle", "policy"].contains(&name)
            && self.setting(&self.importer.target, setting)?.is_some())
    }

    /// Copies one setting. Returns the reason if it is left out.
    fn copy_setting(&self, setting @ (name, _): (&str, &str)) -> Outcome<Option<&'static str>> {
        let source = &self.importer.source;
        let target = &self.importer.target;
        match self.setting(source, setting)? {
            Some(_) if name == "acl" => {
                Ok(Some("it has grants to groups; replace them with a policy"))
            }
            Some(_) if UNSUPPORTED.contains(&setting) => {
                Ok(Some("Hamster does not have this feature"))
            }
            Some(_) if name == "lifecycle" && self.is_incomplete.load(Ordering::Relaxed) => Ok(
                Some("its rules would treat the incomplete histories as complete"),
            ),
            Some(document) => self.set(name, &document).map(|()| None),
            None if !self.target_has_setting(setting)? => Ok(None),
            None if self.importer.deletes => target
                .call("DELETE", self.name, "", &[(name, "")])
                .fetch()
                .map(|_| None),
            None => Ok(Some("only Hamster has this setting; --delete removes it")),
        }
    }
}
