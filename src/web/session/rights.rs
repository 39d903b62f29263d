//! Tells the console what its session may do, so that it offers only those actions. See [`s3::iam::summary`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use engine::io::{timeout, unix_ms, yield_if_needed};
use hamster_node::cluster::RpcError;
use hamster_node::text::quoted;
use raft::state::generation::SHORT_VIEW_NAME_GENERATION;
use raft::state::record::BucketRecord;
use s3::http::time::iso8601_string;
use s3::iam::access::Bucket;
use s3::iam::action::Action;
use s3::iam::context::Key;
use s3::iam::policy::{Holder, Policy};
use s3::iam::principal::Principal;
use s3::iam::summary::{Place, Rights};
use s3::name::{BucketName, KEY_BYTES_MAX};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::auth::{check_secret, read_json};
use crate::web::App;
use crate::web::api::json;
use crate::web::error::{ApiError, ApiResult};
use crate::web::gateway::Backend;
use crate::web::listener::{Connection, values};

pub(crate) const RIGHTS: &str = "/api/console/rights";

/// The limit on the number of places multiplied by the number of actions in a request.
const CHECKS_MAX: usize = 1024;
/// The time limit of a request. Only the most complex policies come near it.
const TIME_LIMIT: Duration = Duration::from_secs(2);

/// A question about the session's own rights.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct RightsRequest {
    /// The actions to check at each place, such as `s3:GetObject`.
    actions: Vec<String>,
    places: Vec<PlaceName>,
}

/// A bucket, a folder or an object.
#[derive(Deserialize, JsonSchema)]
struct PlaceName {
    bucket: String,
    /// The key of an object, or else a prefix, which is empty for the bucket itself.
    #[serde(default)]
    path: String,
    /// Whether `path` is the key of an object.
    #[serde(default)]
    is_object: bool,
}

/// The rights at one place.
#[derive(Serialize, JsonSchema)]
pub(crate) struct PlaceRights {
    /// The actions that may succeed there. A request can still be refused.
    actions: Vec<&'static str>,
    /// Whether the bucket's policy or ACL lets anyone in.
    is_public: bool,
    /// The first second of the bucket's history, since 1970. Absent without a window, or if none of the actions may
    /// succeed.
    history_from_s: Option<u64>,
    /// The part of the names of the bucket's views before `--at-`. It differs from the bucket's name if that is long.
    view_stem: String,
    /// For the first place, if it cannot be listed: the prefixes of its bucket that the session may list or upload to.
    entrances: Vec<String>,
}

impl RightsRequest {
    /// Checks the request's size and names, and returns its actions.
    fn validate(&self) -> ApiResult<Vec<Action>> {
        if self.places.len() * self.actions.len().max(1) > CHECKS_MAX {
            return Err(ApiError::invalid(format!(
                "the number of places multiplied by the number of actions exceeds {CHECKS_MAX}"
            )));
        }
        if self
            .places
            .iter()
            .any(|place| place.bucket.len() > 63 || place.path.len() > KEY_BYTES_MAX)
        {
            return Err(ApiError::invalid("a bucket or a path is too long"));
        }

        let parse = |name: &String| {
            Action::named(name)
                .ok_or_else(|| ApiError::invalid(format!("{} is not an action", quoted(name))))
        };
        self.actions.iter().map(parse).collect()
    }
}

pub(crate) async fn check(State(app): State<Arc<App>>, request: Request) -> ApiResult<Response> {
    let (request, body) = request.into_parts();
    let (login, caller) = app.session(&request).await?;
    let question: RightsRequest = read_json(body).await?;
    let actions = question.validate()?;

    // The condition keys whose values are already known.
    let mut known = vec![
        (Key::CurrentTime, iso8601_string(unix_ms())),
        (Key::EpochTime, (unix_ms() / 1000).to_string()),
    ];
    let peer = Connection::of(&request.extensions).peer;
    let source_ip = peer.source_ip(&app.port.settings.proxies, |name| {
        values(&request.headers, name)
    });
    known.extend(
        source_ip
            .ok()
            .map(|address| (Key::SourceIp, address.to_string())),
    );

    let account = caller.account();
    let answers = app.port.gateway.run_operation(&account, move |backend| {
        Box::pin(async move {
            let principal = backend.authenticate(None, check_secret(login)).await?;
            let answers = answer(&backend, &principal, &known, &actions, &question.places);
            timeout(TIME_LIMIT, answers).await.map_err(|_| {
                ApiError::unavailable("checking the policies has timed out: ask about fewer places")
            })?
        })
    });
    Ok(json(&answers.await?))
}

async fn answer(
    backend: &Backend,
    principal: &Principal,
    known: &[(Key, String)],
    actions: &[Action],
    places: &[PlaceName],
) -> ApiResult<Vec<PlaceRights>> {
    // Group the places by bucket, so that each bucket's policy is parsed only once.
    let mut numbered: Vec<(usize, &PlaceName)> = places.iter().enumerate().collect();
    numbered.sort_by_key(|(_, place)| &place.bucket);

    let mut answers = BTreeMap::new();
    for same_bucket in numbered.chunk_by(|(_, first), (_, second)| first.bucket == second.bucket) {
        let name = &same_bucket[0].1.bucket;
        let record = match BucketName::parse(name) {
            Ok(_) => backend
                .admin
                .metadata
                .local_bucket(name)
                .await
                .map_err(RpcError::from)?,
            Err(_) => None,
        };
        let text = record.as_ref().and_then(|record| record.policy.as_ref());
        let policy = text.map(|text| Policy::stored(text, Holder::Bucket(name)));
        let bucket = record.as_deref().map(|record| Bucket {
            record,
            policy: policy.as_ref(),
        });

        let rights = Rights::new(principal, name, bucket, known);
        let history_from_s = history_start(backend, record.as_deref()).await?;
        let view_stem = view_stem(backend, name);

        for (
            position,
            PlaceName {
                path, is_object, ..
            },
        ) in same_bucket
        {
            let place = if *is_object {
                Place::Object(path)
            } else {
                Place::Prefix(path)
            };
            let mut answer = PlaceRights {
                actions: Vec::new(),
                is_public: bucket.is_some_and(Bucket::is_public),
                history_from_s: None,
                view_stem: view_stem.clone(),
                entrances: Vec::new(),
            };

            for action in actions {
                if rights.allows(*action, place) {
                    answer.actions.push(action.name());
                }
                yield_if_needed().await;
            }

            if !answer.actions.is_empty() {
                answer.history_from_s = history_from_s;
            }
            if *position == 0 && !rights.allows(Action::LIST_BUCKET, place) {
                answer.entrances = entrances(&rights).await;
            }

            answers.insert(*position, answer);
            yield_if_needed().await;
        }
    }
    Ok(answers.into_values().collect())
}

/// Returns the first second that a view of the bucket can show.
async fn history_start(backend: &Backend, bucket: Option<&BucketRecord>) -> ApiResult<Option<u64>> {
    let Some(bucket) = bucket.filter(|bucket| bucket.history_window_s > 0) else {
        return Ok(None);
    };
    let history = backend.admin.metadata.local_history(&bucket.name).await;
    let window = history.map_err(RpcError::from)?.window();
    Ok(window.map(|window| window.from_s))
}

/// Returns the part of the names of a bucket's views that does not depend on their time.
fn view_stem(backend: &Backend, bucket: &str) -> String {
    // The name that the console shows must work at any node, and nodes of version 0.4 do not support short stems.
    if backend.admin.metadata.generation() >= SHORT_VIEW_NAME_GENERATION {
        s3::view_stem(bucket)
    } else {
        bucket.to_owned()
    }
}

/// Returns the prefixes that the session may list or upload to, except those that can be reached by listing another of
/// them.
async fn entrances(rights: &Rights<'_>) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for prefix in rights.candidate_entrances() {
        let is_reached = |outer: &String| {
            outer.ends_with('/')
                && prefix.starts_with(outer)
                && rights.allows(Action::LIST_BUCKET, Place::Prefix(outer))
        };
        if !found.last().is_some_and(is_reached) && rights.is_entrance(&prefix) {
            found.push(prefix);
        }
        yield_if_needed().await;
    }
    found
}
