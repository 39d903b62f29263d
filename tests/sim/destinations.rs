//! Models of a webhook and of a replica, in place of the clients in `src/outbound`. They are slow, have outages, and
//! lose responses. A call takes effect when it is made, or never.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine::io::sim::control;
use engine::io::{Instant, now, sleep};
use futures_lite::future::BoxedLocal;
use hamster_node::changes::destination::{
    Action, Connector, Fault, KeyPage, Message, Replica, ReplicaKind, Sink, SinkError, Site,
    SiteError, Software, Step, Target,
};
use hamster_node::changes::versions::{KeyVersions, Version};
use raft::state::record::{Bytes16, VersionRecord, VersionSummary};

/// The copy of a version.
#[derive(Clone, Debug)]
pub struct Copy {
    pub version: VersionSummary,
    pub tag: Option<String>,
}

impl Copy {
    /// Returns its entry in a listing, which has the tags only if there are none.
    fn listed(&self) -> Version {
        Version {
            tags: self.tag.is_none().then(Vec::new),
            ..Version::from(&self.version)
        }
    }
}

/// The state of both destinations.
#[derive(Default)]
pub struct Destinations {
    /// Whether calls may fail.
    pub is_faulty: bool,
    /// All calls fail until then.
    pub down_until: Instant,
    /// The replica refuses the versions of this key, and the webhook its events.
    pub refused_key: Option<&'static str>,
    /// Whether the replica is another server, which knows only the order of arrival.
    pub keeps_arrival_order: bool,
    /// How often the replica was emptied and created again.
    pub replacements: u8,
    /// The notifications that the webhook has accepted, in order of arrival.
    pub messages: Vec<Message>,
    /// The replica's versions by key, oldest first.
    pub copies: BTreeMap<String, Vec<Copy>>,
    /// The versions that replication has asked the replica to delete.
    pub deleted: Vec<Bytes16>,
}

thread_local! {
    /// The destinations of the current run.
    pub static DESTINATIONS: RefCell<Destinations> = RefCell::default();
}

/// Returns the value of a version's only tag.
pub fn tag_of(version: &VersionRecord) -> Option<String> {
    Some(version.tags.as_ref()?.all.first()?.value.clone())
}

impl Destinations {
    pub fn copy_of(&self, key: &str, id: Bytes16) -> Option<&Copy> {
        self.copies
            .get(key)?
            .iter()
            .rfind(|copy| copy.version.version_id == id)
    }

    fn apply(&mut self, step: Step) -> Result<bool, SiteError> {
        if self.refused_key == Some(&step.key) {
            return Err(SiteError {
                is_transient: false,
                text: "the replica refuses this key".to_owned(),
            });
        }
        let copies = self.copies.entry(step.key).or_default();
        let count = copies.len();
        let new = match step.action {
            Action::Delete(version) => {
                self.deleted.push(version.version_id);
                copies.retain(|copy| copy.version.version_id != version.version_id);
                return Ok(copies.len() < count);
            }
            Action::Copy(request) => Copy {
                version: VersionSummary::from(&request.version),
                tag: tag_of(&request.version),
            },
        };
        let id = new.version.version_id;
        let mut found = copies
            .iter()
            .rposition(|copy| copy.version.version_id == id);
        if self.keeps_arrival_order {
            // The rules of `src/outbound/replica/generic.rs`.
            let last_object = copies
                .iter()
                .rfind(|copy| !copy.version.is_delete_marker)
                .map(|copy| copy.version.version_id);
            let is_hidden = copies
                .last()
                .is_none_or(|copy| copy.version.is_delete_marker);
            if new.version.is_delete_marker && (is_hidden || last_object > Some(id)) {
                return Ok(false);
            }
            found = found.filter(|_| last_object >= Some(id));
        }
        if let Some(place) = found {
            let old = std::mem::replace(&mut copies[place].tag, new.tag.clone());
            return Ok(old != new.tag);
        }
        copies.push(new);
        if !self.keeps_arrival_order {
            copies.sort_by_key(|copy| copy.version.version_id);
        }
        Ok(true)
    }
}

/// Makes a call, which may fail before or after its effect.
fn call<T: 'static>(
    effect: impl FnOnce(&mut Destinations) -> Result<T, SiteError>,
) -> BoxedLocal<Result<T, SiteError>> {
    let mut random = control::random();
    let failure = |text: &str| SiteError {
        is_transient: true,
        text: text.to_owned(),
    };
    let (result, longest_ms) = DESTINATIONS.with_borrow_mut(|destinations| {
        if !destinations.is_faulty {
            return (effect(destinations), 20);
        }
        if now() < destinations.down_until || random.one_in(16) {
            return (Err(failure("the destination is down")), 500);
        }
        let mut result = effect(destinations);
        if random.one_in(16) {
            result = Err(failure("the response was lost"));
        }
        (result, [20, 20, 300, 3000][random.index(4)])
    });
    let delay = Duration::from_millis(random.below(longest_ms));
    Box::pin(async move {
        sleep(delay).await;
        result
    })
}

/// The connector, and the client of either destination.
pub struct Model;

impl Connector for Model {
    fn sink(&self, _: Target) -> Arc<dyn Sink> {
        Arc::new(Model)
    }

    fn site(&self, _: Target) -> Arc<dyn Site> {
        Arc::new(Model)
    }
}

impl Sink for Model {
    fn deliver(&self, messages: Vec<Message>) -> BoxedLocal<Result<(), SinkError>> {
        let is_down = DESTINATIONS.with_borrow(|destinations| now() < destinations.down_until);
        let response = call(|destinations| {
            let key_of = |message: &Message| {
                message
                    .subject
                    .split_once('/')
                    .map(|(_, key)| key.to_owned())
            };
            if messages
                .iter()
                .any(|message| key_of(message).as_deref() == destinations.refused_key)
            {
                return Err(SiteError {
                    is_transient: false,
                    text: "the webhook refuses this key".to_owned(),
                });
            }
            control::trace(|| {
                format!(
                    "WEBHOOK gets {:?}",
                    Vec::from_iter(messages.iter().map(|message| &message.id))
                )
            });
            destinations.messages.extend(messages);
            Ok(())
        });
        Box::pin(async move {
            response.await.map_err(|error| {
                let fault = match (error.is_transient, is_down) {
                    (false, _) => Fault::Refused,
                    (true, false) => Fault::Failed,
                    (true, true) => Fault::Unavailable,
                };
                let text = error.text;
                SinkError { fault, text }
            })
        })
    }

    fn deliver_test(&self, _: String) -> BoxedLocal<Result<(), SinkError>> {
        self.deliver(Vec::new())
    }
}

impl Site for Model {
    fn probe(&self, bucket: Option<String>) -> BoxedLocal<Result<Option<Replica>, SiteError>> {
        call(|destinations| {
            let replica = Replica {
                name: bucket.clone().unwrap_or_default(),
                software: Software::Other,
                kind: if destinations.keeps_arrival_order {
                    ReplicaKind::Versioned
                } else {
                    ReplicaKind::Hamster
                },
                identity: [destinations.replacements; 16].into(),
                has_lock: false,
                downstream: Vec::new(),
            };
            Ok(bucket.map(|_| replica))
        })
    }

    fn apply(&self, step: Step) -> BoxedLocal<Result<bool, SiteError>> {
        call(|destinations| {
            let key = step.key.clone();
            let result = destinations.apply(step);
            control::trace(|| {
                let copies = destinations.copies.get(&key).into_iter().flatten();
                let copies =
                    Vec::from_iter(copies.map(|copy| (copy.version.public_id(), &copy.tag)));
                format!("REPLICA {result:?}, and {key} has {copies:?}")
            });
            result
        })
    }

    fn list(&self, _: Replica, _: String, after: String) -> BoxedLocal<Result<KeyPage, SiteError>> {
        call(|destinations| {
            let later = destinations
                .copies
                .iter()
                .filter(|(key, copies)| **key > after && !copies.is_empty());
            let to_key_versions = |(key, copies): (&String, &Vec<Copy>)| KeyVersions {
                key: key.clone(),
                versions: copies.iter().map(Copy::listed).collect(),
            };
            let key_versions: Vec<KeyVersions> = later.take(2).map(to_key_versions).collect();
            let is_last = key_versions.len() < 2;
            Ok(KeyPage {
                key_versions,
                is_last,
            })
        })
    }

    fn shows(
        &self,
        _: Replica,
        key: String,
        version: VersionSummary,
    ) -> BoxedLocal<Result<bool, SiteError>> {
        call(|destinations| {
            Ok(destinations
                .copies
                .get(&key)
                .and_then(|copies| copies.last())
                .is_some_and(|copy| copy.version == version))
        })
    }

    fn set_bandwidth(&self, _: u64) {}
}
