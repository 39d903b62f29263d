//! Tests lifecycle rules together with versions, tags and legal holds, in a multi-node run.
//!
//! One client changes the versions of a few keys while the lifecycle job works on them. The model knows, by the true
//! time, which versions a rule may have removed. Every other version must be listed, and nothing that is gone may
//! return.

use raft::state::generation::DRIVE_CLASS_GENERATION;
use std::rc::Rc;

use engine::io::sim::{Random, control};
use engine::io::{Instant, now};

use super::tenants::{DAY, SKEW, Tenants};
use super::versions::LOCKED;
use super::{Expected, NO_CONTENT, OK, Outcome};
use crate::client::{Request, Response, element};

const BUCKET: &str = "/aging";
const NO_VERSION: Expected = (404, "NoSuchVersion");
const VERSIONS_MAX: usize = 8;
const RULES: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>current/</Prefix></Filter><Expiration><Days>1</Days></Expiration></Rule><Rule><Status>Enabled</Status><Filter><Prefix>noncurrent/</Prefix></Filter><Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration></Rule><Rule><Status>Enabled</Status><Filter><Prefix>keep-one/</Prefix></Filter><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays><NewerNoncurrentVersions>1</NewerNoncurrentVersions></NoncurrentVersionExpiration></Rule><Rule><Status>Enabled</Status><Filter><And><Prefix>tagged/</Prefix><Tag><Key>expires</Key><Value>yes</Value></Tag></And></Filter><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>";

/// A rule that changes nothing that the model knows.
const TRANSITION_RULE: &str = "<Rule><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>\
    <Transition><Days>0</Days><StorageClass>STANDARD_IA</StorageClass></Transition>\
    <NoncurrentVersionTransition><NoncurrentDays>0</NoncurrentDays><StorageClass>GLACIER</StorageClass>\
    </NoncurrentVersionTransition></Rule></LifecycleConfiguration>";

/// The rule that covers a key.
#[derive(Clone, Copy, PartialEq)]
enum Rule {
    /// A current version gets a delete marker after a day. As at AWS, a delete marker that is alone is removed at that
    /// age.
    Current,
    /// A version is removed a day after it became noncurrent, and so is a delete marker that is left alone.
    Noncurrent,
    /// Noncurrent versions are removed, except the newest one.
    KeepOne,
    /// Noncurrent versions are removed if they have a tag.
    Tagged,
}

impl Rule {
    const ALL: [Rule; 4] = [Rule::Current, Rule::Noncurrent, Rule::KeepOne, Rule::Tagged];

    fn prefix(self) -> &'static str {
        match self {
            Rule::Current => "current",
            Rule::Noncurrent => "noncurrent",
            Rule::KeepOne => "keep-one",
            Rule::Tagged => "tagged",
        }
    }
}

struct Version {
    id: String,
    is_marker: bool,
    is_held: bool,
    is_tagged: bool,
    /// When its write began.
    written: Instant,
    /// When the write of its first successor began.
    replaced: Option<Instant>,
    /// A rule has allowed its removal since it was last seen.
    may_be_gone: bool,
}

/// The model of one key.
struct Key {
    rule: Rule,
    name: String,
    /// Newest first.
    versions: Vec<Version>,
}

impl Key {
    fn new(rule: Rule, number: usize) -> Key {
        Key {
            rule,
            name: format!("{}/{number}", rule.prefix()),
            versions: Vec::new(),
        }
    }

    fn request(&self, method: &'static str) -> Request {
        Request::new(method, format!("{BUCKET}/{}", self.name))
    }

    /// Marks the versions that the rule allows to remove now. Call it before each change of the model.
    fn mark_expired(&mut self) {
        let mut older_may_be_gone = true;
        for (place, version) in self.versions.iter_mut().enumerate().rev() {
            let is_old = place > 0 && version.replaced.is_some_and(is_a_day_ago);
            let is_lone_marker = place == 0 && version.is_marker && older_may_be_gone;
            let has_expired = match self.rule {
                Rule::Current => is_lone_marker && is_a_day_ago(version.written),
                Rule::Noncurrent => is_old || (version.is_marker && older_may_be_gone),
                Rule::KeepOne => is_old && place > 1,
                Rule::Tagged => is_old && version.is_tagged,
            };
            version.may_be_gone |= has_expired && !version.is_held;
            older_may_be_gone &= version.may_be_gone;
        }
    }

    /// Compares a listing, as the ids of versions and whether each is a delete marker, with the model.
    fn compare(&mut self, listed: &[(&str, bool)]) -> Result<(), String> {
        for (place, (id, is_marker)) in listed.iter().enumerate() {
            if self.find(id).is_some() {
                continue;
            }
            let hidden = listed[place..].iter().find_map(|(id, _)| self.find(id));
            let has_expired = hidden.is_none_or(|hidden| is_a_day_ago(hidden.written));
            if self.rule != Rule::Current || !is_marker || !has_expired {
                return Err(format!("{id} has appeared"));
            }
        }
        for version in std::mem::take(&mut self.versions) {
            if listed.iter().any(|(id, _)| *id == version.id) {
                self.versions.push(Version {
                    may_be_gone: false,
                    ..version
                });
            } else if !version.may_be_gone {
                return Err(format!(
                    "{} was removed at the age of {:?}",
                    version.id,
                    version.written.elapsed()
                ));
            }
        }
        Ok(())
    }

    fn find(&self, id: &str) -> Option<&Version> {
        self.versions.iter().find(|version| version.id == id)
    }
}

fn is_a_day_ago(time: Instant) -> bool {
    time.elapsed() + SKEW >= DAY
}

impl Tenants {
    /// Runs until the clients stop.
    pub(super) async fn watch_versions_expire(self: Rc<Self>) {
        let bucket = Request::new("PUT", BUCKET.to_owned());
        self.insist(bucket.header("x-amz-bucket-object-lock-enabled", "true"))
            .await;
        let machines = (self.machines)();
        if machines.iter().all(|machine| {
            machine.generation.get() >= DRIVE_CLASS_GENERATION && machine.setup.class_seed.is_some()
        }) {
            let rules = RULES.replace("</LifecycleConfiguration>", TRANSITION_RULE);
            self.set_lifecycle(BUCKET, &rules).await;
        } else {
            self.set_lifecycle(BUCKET, RULES).await;
        }
        let mut random = control::random();
        let mut keys = Rule::ALL.map(|rule| Key::new(rule, 0));
        let mut abandoned = 0;
        while self.pause(1000).await {
            let key = &mut keys[random.index(keys.len())];
            let outcome = match random.below(8) {
                0..4 if key.versions.len() < VERSIONS_MAX => {
                    self.add_version(key, &mut random).await
                }
                4..6 if !key.versions.is_empty() => self.change_version(key, &mut random).await,
                _ => self.list_versions(key).await,
            };
            if outcome == Outcome::Unknown {
                abandoned += 1;
                *key = Key::new(key.rule, abandoned);
            }
        }
    }

    async fn add_version(&self, key: &mut Key, random: &mut Random) -> Outcome {
        let is_marker = random.one_in(4);
        let is_held = !is_marker && random.one_in(5);
        let is_tagged = !is_marker && !random.one_in(3);
        let mut request = key.request("DELETE");
        if !is_marker {
            request = Request {
                body: Rc::from(*b"aging"),
                ..key.request("PUT")
            }
            .with_md5();
        }
        if is_held {
            request = request.header("x-amz-object-lock-legal-hold", "ON");
        }
        if is_tagged {
            request = request.header("x-amz-tagging", "expires=yes");
        }
        let written = now();
        let (outcome, response) = self.worker().call(&request, &[OK, NO_CONTENT]).await;
        let Some(id) = response
            .as_ref()
            .and_then(|response| response.header("x-amz-version-id"))
        else {
            return outcome;
        };
        key.mark_expired();
        if let Some(current) = key.versions.first_mut() {
            current.replaced.get_or_insert(written);
        }
        let id = id.to_owned();
        let version = Version {
            id,
            is_marker,
            is_held,
            is_tagged,
            written,
            replaced: None,
            may_be_gone: false,
        };
        key.versions.insert(0, version);
        outcome
    }

    /// Deletes a version, or changes its legal hold or its tag.
    async fn change_version(&self, key: &mut Key, random: &mut Random) -> Outcome {
        let place = random.index(key.versions.len());
        let version = &key.versions[place];
        let deletes = version.is_marker || random.one_in(3);
        let changes_hold = random.one_in(2);
        let request = if deletes {
            key.request("DELETE")
        } else if changes_hold {
            let status = if version.is_held { "OFF" } else { "ON" };
            with_xml(
                key.request("PUT"),
                "legal-hold",
                format!("<LegalHold><Status>{status}</Status></LegalHold>"),
            )
        } else {
            let tag = if version.is_tagged {
                ""
            } else {
                "<Tag><Key>expires</Key><Value>yes</Value></Tag>"
            };
            with_xml(
                key.request("PUT"),
                "tagging",
                format!("<Tagging><TagSet>{tag}</TagSet></Tagging>"),
            )
        };
        let request = request.query("versionId", version.id.as_str());
        let deleted = if version.is_held { LOCKED } else { NO_CONTENT };
        let (outcome, response) = self
            .worker()
            .call(&request, &[OK, deleted, NO_VERSION])
            .await;
        key.mark_expired();
        let version = &mut key.versions[place];
        match response.map(|response| response.status) {
            Some(204) => {
                key.versions.remove(place);
            }
            Some(200) => {
                // It existed when it was changed, so only its new state can let a rule remove it.
                version.may_be_gone = false;
                version.is_held ^= changes_hold;
                version.is_tagged ^= !changes_hold;
            }
            Some(404) if !version.may_be_gone => {
                self.shared.violation(format!(
                    "lifecycle: {} of {} was removed early",
                    version.id, key.name
                ));
            }
            _ => {}
        }
        outcome
    }

    async fn list_versions(&self, key: &mut Key) -> Outcome {
        let request = Request::new("GET", BUCKET.to_owned())
            .query("versions", "")
            .query("prefix", key.name.as_str());
        let (Outcome::Done, Some(response)) = self.worker().call(&request, &[OK]).await else {
            return Outcome::NotDone;
        };
        key.mark_expired();
        if let Err(what) = compare(key, &response) {
            self.shared.violation(format!(
                "lifecycle: of the versions of {}, {what}",
                key.name
            ));
        }
        Outcome::Done
    }
}

fn with_xml(request: Request, subresource: &str, xml: String) -> Request {
    Request {
        body: xml.into_bytes().into(),
        ..request
    }
    .query(subresource, "")
    .with_md5()
}

fn compare(key: &mut Key, response: &Response) -> Result<(), String> {
    let text = response.text();
    let mut listed = Vec::new();
    let entries = text
        .split_inclusive("</Version>")
        .flat_map(|part| part.split_inclusive("</DeleteMarker>"));
    for entry in entries.filter(|entry| element(entry, "Key") == Some(&key.name)) {
        listed.push((
            element(entry, "VersionId").unwrap_or_default(),
            entry.ends_with("</DeleteMarker>"),
        ));
    }
    key.compare(&listed)
}
