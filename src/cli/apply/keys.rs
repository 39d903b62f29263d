//! Plans the steps for keys. A key's secret, its restrictions and its grants are changed in separate steps, so that a
//! change of an early phase never has to wait for one of a later phase. [`steps`](super::steps) explains phases and
//! guards, and [`plan`](super::plan) explains mistakes and conflicts.

use std::collections::BTreeMap;

use engine::io::unix_ms;
use hamster_node::admin::api::{KeyCredentials, KeyReport, KeyRequest, Permissions};
use hamster_node::admin::rights;
use hamster_node::error::Result;
use hamster_node::text;
use s3::http::time::iso8601_string;
use s3::iam::policy::{Holder, Policy};

use super::file::{Key, Place};
use super::plan::{Declared, Options};
use super::state::State;
use super::steps::{Action, Guard, GuardKind, Phase, Plan, Revocation, Step};
use crate::cli::access::key::parse_expiry;
use crate::cli::values::parse_period_ms;

const INCOMPLETE_CREDENTIALS: &str =
    "new credentials need both access-key-id and secret: add what is missing";
/// The error for a change to the key that signs the requests. After such a change, that key could neither finish this
/// run nor repeat it.
const OWN_KEY: &str = "cannot change or revoke a key with its own credentials: declare the key as it is, or run \
                       the command with other credentials";

/// Adds the steps for the declared keys, and the revocations of the keys that the plan does not keep. The steps for the
/// buckets must already be in the plan.
///
/// # Errors
/// Returns the first mistake, with its file and line.
pub fn plan_keys(
    plan: &mut Plan,
    keys: &Declared<'_, Key>,
    state: &State,
    options: &Options,
) -> Result<()> {
    let mut requests: Vec<(&Place<'_>, Option<String>, KeyRequest)> = Vec::new();
    for (name, (place, key)) in keys {
        let id = place.text("access-key-id", key.access_key_id.as_ref())?;
        if let Some((_, _, owner)) = requests
            .iter()
            .find(|(_, other, _)| id.is_some() && *other == id)
        {
            let why = format!("the key {} has this id: choose another", owner.name);
            return Err(place.at("access-key-id").error(why));
        }

        let mut request = request(plan, place, name, key, id.clone())?;
        request.revive = options.revived_keys.contains(&request.name);
        requests.push((place, id, request));
    }

    // A key that may assume roles can depend on the restrictions of any other key. If there is such a key, assume that
    // every guard may be pending.
    let declared_permissions = requests
        .iter()
        .filter_map(|(_, _, request)| request.permissions.clone());
    let mut all_permissions = state
        .keys
        .values()
        .map(KeyReport::permissions)
        .chain(declared_permissions);
    let has_roles = all_permissions.any(|permissions| rights::may_assume_roles(&permissions));
    let bucket_restrictions =
        Vec::from_iter(plan.steps.iter().flat_map(|step| step.provides.clone()));

    for (place, declared_id, request) in &requests {
        let planner = Planner {
            place,
            state,
            options,
            request,
        };
        let Some(stored) = state.keys.get(&request.name) else {
            planner.create(plan, &requests)?;
            continue;
        };

        if stored.iam.is_some() {
            let why = "the IAM API manages a user of this name: choose another name, or revoke that user first";
            plan.add(place, Step::conflict(place, Phase::Secrets, why))?;
            continue;
        }

        planner.plan_credentials(plan, stored, declared_id);
        planner.plan_lifetime(plan, stored)?;
        planner.plan_permissions(plan, stored, |guard| {
            has_roles
                || bucket_restrictions
                    .iter()
                    .any(|other| other.overlaps(guard))
        })?;
    }

    let declared = requests.iter().map(|(_, _, request)| request);
    let new_keys = Vec::from_iter(declared.filter(|key| !state.keys.contains_key(&key.name)));
    plan_revocations(plan, keys, &new_keys, state, options);
    Ok(())
}

/// Exempts the keys that the IAM API or `mc admin` manages from `--prune`, and warns about them. `plan.keys` must
/// already contain the declared keys.
pub fn keep_keys_of_other_managers(plan: &mut Plan, state: &State) {
    /// The maximum number of names in one warning.
    const NAMES_SHOWN: usize = 10;

    let is_kept = |name: &String| {
        plan.keys.contains(name)
            || state
                .keys
                .get(name)
                .is_some_and(|key| key.manager().is_some())
    };
    let mut names_by_manager: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for key in state.keys.values() {
        // Keep a service account only if its user is kept, because revoking the user revokes the account.
        if let Some(manager) = key.manager()
            && !plan.keys.contains(&key.name)
            && key.parent.as_ref().is_none_or(is_kept)
        {
            names_by_manager.entry(manager).or_default().push(&key.name);
        }
    }

    for (manager, names) in names_by_manager {
        plan.keys
            .extend(names.iter().map(|name| (*name).to_owned()));

        let mut list = names[..names.len().min(NAMES_SHOWN)].join(", ");
        if names.len() > NAMES_SHOWN {
            list = format!("{list} and {} more", names.len() - NAMES_SHOWN);
        }
        plan.warnings.push(format!(
            "--prune skips the keys that {manager} manages ({list}): to revoke one, run `hamster key revoke`"
        ));
    }
}

/// Validates the declaration of a key, and returns a request with all of its fields.
fn request(
    plan: &mut Plan,
    place: &Place<'_>,
    name: &str,
    key: &Key,
    id: Option<String>,
) -> Result<KeyRequest> {
    let permissions = Permissions {
        read: key.read.clone().unwrap_or_default(),
        write: key.write.clone().unwrap_or_default(),
        policy: place
            .text("policy", key.policy.as_ref())?
            .filter(|text| !text.is_empty()),
        is_admin: key.admin.unwrap_or(false),
        is_read_only_admin: key.read_only_admin.unwrap_or(false),
    };

    if let Some(text) = &permissions.policy {
        let place = place.at("policy");
        let policy = Policy::parse(text, Holder::Key)
            .map_err(|why| place.error(format!("the policy is not valid: {why}")))?;
        for warning in policy.warnings() {
            plan.warnings.push(format!("{place}: {warning}"));
        }
    }

    let pair = match (id, place.secret(key.secret.as_ref())?) {
        (Some(access_key_id), Some(secret_access_key)) => Some(KeyCredentials {
            access_key_id,
            secret_access_key: secret_access_key.into(),
        }),
        (None, Some(_)) => return Err(place.error(INCOMPLETE_CREDENTIALS)),
        (_, None) => None,
    };
    let expires_ms = key
        .expires
        .as_ref()
        .map(|text| expiry(&place.at("expires"), text));

    let request = KeyRequest {
        name: name.to_owned(),
        permissions: Some(permissions),
        expires_ms: expires_ms.transpose()?,
        pair,
        is_disabled: key.disabled.filter(|is_disabled| *is_disabled),
        ..KeyRequest::default()
    };
    request.check().map_err(|why| place.error(why))?;
    Ok(request)
}

/// Parses `expires` into milliseconds since 1970, or 0 for never.
fn expiry(place: &Place<'_>, text: &str) -> Result<u64> {
    // A duration would move the expiry each time that the file is applied.
    if parse_period_ms(text).is_ok() {
        return Err(place.error(
            "a duration would move the expiry each time the file is applied: give a date such as \
             2030-01-31",
        ));
    }
    parse_expiry(text).map_err(|_| place.error("expected a date such as 2030-01-31, or never"))
}

/// Adds the steps for one declared key.
struct Planner<'a> {
    place: &'a Place<'a>,
    state: &'a State,
    options: &'a Options,
    request: &'a KeyRequest,
}

impl Planner<'_> {
    /// Adds the step that creates the key, or a conflict if the key cannot be created. `all` has the place, the access
    /// key id and the request of every declared key.
    fn create(
        &self,
        plan: &mut Plan,
        all: &[(&Place<'_>, Option<String>, KeyRequest)],
    ) -> Result<()> {
        let request = self.request.clone();
        let name = &self.request.name;
        let conflict = |place: Place<'_>, why: &str| Step::conflict(place, Phase::KeyGrants, why);

        let Some(pair) = &self.request.pair else {
            return plan.add(
                self.place,
                conflict(self.place.clone(), INCOMPLETE_CREDENTIALS),
            );
        };
        if request
            .expires_ms
            .is_some_and(|ms| (1..=unix_ms()).contains(&ms))
        {
            return plan.add(
                self.place,
                conflict(
                    self.place.at("expires"),
                    "this date has passed: give a later date",
                ),
            );
        }
        if self.options.spent.contains(name, pair) {
            return plan.add(
                self.place,
                conflict(self.place.clone(), &self.spent_credentials()),
            );
        }

        let id = Some(pair.access_key_id.clone());
        if let Some(owner) = self.state.keys.values().find(|key| key.access_key_id == id) {
            let gives_up_id = all
                .iter()
                .any(|(_, _, other)| other.name == owner.name && other.pair.is_some());
            if plan.keys.contains(&owner.name) && !gives_up_id {
                let why = format!("the key {} has this id: choose another", owner.name);
                return plan.add(self.place, conflict(self.place.at("access-key-id"), &why));
            }
        }

        let mut phrases = rights::describe(&Permissions::default(), &self.permissions());
        let expiry = request.expires_ms.filter(|ms| *ms != 0).map(iso8601_string);
        phrases.extend(text::change("the expiry", None, expiry));
        phrases.extend(request.is_disabled.map(|_| "disable it".to_owned()));

        let title = format!(
            "create the key {name} with the access key id {}",
            pair.access_key_id
        );
        let step = Step::new(self.place, Phase::KeyGrants, title, Action::Key(request));
        let dependencies =
            KeyDependencies::of(name, &[self.permissions()]).with_admitting_buckets(plan);
        plan.add(
            self.place,
            step.showing(phrases).needing(dependencies.needed()),
        )
    }

    /// Adds the step that gives an existing key its declared credentials. If they must not be set, the step only checks
    /// that the key already has them.
    fn plan_credentials(&self, plan: &mut Plan, stored: &KeyReport, declared_id: &Option<String>) {
        let Some(pair) = &self.request.pair else {
            if declared_id.is_some() && *declared_id != stored.access_key_id {
                plan.steps.push(Step::conflict(
                    self.place,
                    Phase::Secrets,
                    INCOMPLETE_CREDENTIALS,
                ));
            }
            return;
        };

        let request = KeyRequest {
            pair: Some(pair.clone()),
            revive: self.request.revive,
            ..self.no_change()
        };
        let action = if self.options.is_own_key(stored) {
            Action::CheckCredentials(request, OWN_KEY.to_owned())
        } else if self.options.spent.contains(&stored.name, pair) {
            Action::CheckCredentials(request, self.spent_credentials())
        } else {
            Action::Credentials(request)
        };

        let dependencies = self.dependencies(stored).with_admitting_buckets(plan);
        let step = Step::new(self.place, Phase::Secrets, self.title(), action);
        plan.steps.push(step.providing(dependencies.provided()));
    }

    /// Adds the steps that disable the key and change its expiry.
    fn plan_lifetime(&self, plan: &mut Plan, stored: &KeyReport) -> Result<()> {
        let name = &stored.name;
        let dependencies = self.dependencies(stored).with_admitting_buckets(plan);

        match (self.request.is_disabled, stored.is_disabled()) {
            (None, true) => {
                plan.warnings.push(format!(
                    "the key {name} stays disabled: `hamster key enable {name}` enables it"
                ));
            }
            (Some(_), false) => {
                let request = KeyRequest {
                    is_disabled: Some(true),
                    ..self.no_change()
                };
                let step = self
                    .step(stored, Phase::Secrets, request)
                    .showing(["disable it".to_owned()]);
                plan.add(self.place, step.providing(dependencies.provided()))?;
            }
            _ => {}
        }

        let Some(expires_ms) = self.request.expires_ms else {
            return Ok(());
        };
        let expiry = (expires_ms != 0).then(|| iso8601_string(expires_ms));
        let Some(phrase) = text::change("the expiry", stored.expires.as_ref(), expiry.as_ref())
        else {
            return Ok(());
        };

        // ISO 8601 timestamps sort chronologically as strings.
        let is_earlier = expiry.is_some() && (stored.expires.is_none() || expiry < stored.expires);
        let request = KeyRequest {
            expires_ms: Some(expires_ms),
            ..self.no_change()
        };
        let step = if is_earlier {
            self.step(stored, Phase::KeyRestrictions, request)
                .providing(dependencies.provided())
        } else {
            self.step(stored, Phase::KeyGrants, request)
                .needing(dependencies.needed())
        };
        plan.add(self.place, step.showing([phrase]))
    }

    /// Adds the steps that change the key's permissions. `is_pending` reports whether other steps may have to run
    /// before a guard holds.
    fn plan_permissions(
        &self,
        plan: &mut Plan,
        stored: &KeyReport,
        is_pending: impl Fn(&Guard) -> bool,
    ) -> Result<()> {
        let old = stored.permissions();
        let new = self.permissions();
        if old == new {
            return Ok(());
        }

        if stored.mc_admin && stored.parent.is_none() {
            plan.warnings.push(format!(
                "{}: `mc admin` manages this key, but will stop doing so once the key has the declared permissions: \
                 to leave the key to `mc admin`, remove the declaration",
                self.place
            ));
        }

        let dependencies = self.dependencies(stored);
        let change = |phase, from: &Permissions, to: &Permissions| {
            let request = KeyRequest {
                permissions: Some(to.clone()),
                ..self.no_change()
            };
            self.step(stored, phase, request)
                .showing(rights::describe(from, to))
        };
        let restriction = |to: &Permissions| {
            change(Phase::KeyRestrictions, &old, to).providing(dependencies.provided())
        };
        let grant = |from: &Permissions| {
            change(Phase::KeyGrants, from, &new).needing(dependencies.needed())
        };

        if rights::is_within(&new, &old) {
            return plan.add(self.place, restriction(&new));
        }
        if rights::is_within(&old, &new) {
            return plan.add(self.place, grant(&old));
        }

        // The change both removes and adds permissions. If no other step must run in between, do both in one operation,
        // so that no permission is missing even briefly.
        let common = rights::intersection(&old, &new);
        if self.options.is_own_key(stored) || !dependencies.needed().iter().any(is_pending) {
            let mut replacement = restriction(&new).needing(dependencies.needed());
            if !self.options.is_own_key(stored) {
                replacement.fallback = Some(Box::new(restriction(&common)));
            }
            return plan.add(self.place, replacement);
        }

        // Otherwise restrict the key to the common permissions first, and grant the new ones in the last phase.
        if common != old {
            plan.add(self.place, restriction(&common))?;
        }
        plan.add(self.place, grant(&common))
    }

    fn step(&self, stored: &KeyReport, phase: Phase, request: KeyRequest) -> Step {
        if self.options.is_own_key(stored) {
            return Step::conflict(self.place, phase, OWN_KEY);
        }
        Step::new(self.place, phase, self.title(), Action::Key(request))
    }

    fn title(&self) -> String {
        format!("change the key {}", self.request.name)
    }

    fn no_change(&self) -> KeyRequest {
        KeyRequest {
            name: self.request.name.clone(),
            ..KeyRequest::default()
        }
    }

    fn permissions(&self) -> Permissions {
        self.request.permissions.clone().unwrap_or_default()
    }

    fn dependencies(&self, stored: &KeyReport) -> KeyDependencies {
        KeyDependencies::of(&stored.name, &[stored.permissions(), self.permissions()])
    }

    fn spent_credentials(&self) -> String {
        format!(
            "these credentials were revoked or replaced, and stay revoked: give a new secret, or bring them back with \
             `hamster apply --revive {}`",
            self.request.name
        )
    }
}

/// Adds a revocation for each key that the plan does not keep. Service accounts come first, because revoking a user
/// also revokes its service accounts. One of the `new_keys` may take over the access key id of a revoked key.
fn plan_revocations(
    plan: &mut Plan,
    keys: &Declared<'_, Key>,
    new_keys: &[&KeyRequest],
    state: &State,
    options: &Options,
) {
    let mut revoked = Vec::from_iter(
        state
            .keys
            .values()
            .filter(|key| !plan.keys.contains(&key.name)),
    );
    revoked.sort_by_key(|key| key.parent.is_none());

    // A declared key that does not exist and has no secret may be a misspelling of one of these keys. A revocation
    // cannot be undone, so revoke nothing in that case.
    let mut absent_keys = keys
        .iter()
        .filter(|(name, _)| !state.keys.contains_key(**name));
    let misspelt = absent_keys
        .find(|(_, (_, key))| key.secret.is_none())
        .map(|(name, _)| *name);

    for key in revoked {
        let name = &key.name;
        let mut accounts = state
            .keys
            .values()
            .filter(|account| account.parent.as_ref() == Some(name));
        let declared_account = accounts.find_map(|account| keys.get(account.name.as_str()));

        let step = if let Some((place, _)) = declared_account {
            let why = format!(
                "--prune would revoke this service account with its user {name}: declare both, or neither"
            );
            Step::conflict(place, Phase::Secrets, why)
        } else if let Some(misspelt) = misspelt {
            let why = format!(
                "the declared key {misspelt} does not exist, and may be a misspelling of this key: correct its name"
            );
            Step::conflict(format!("--prune: {name}"), Phase::Secrets, why)
        } else if options.is_own_key(key) {
            Step::conflict(format!("--prune: {name}"), Phase::Secrets, OWN_KEY)
        } else {
            let successor = new_keys.iter().find(|new| {
                let id = new.pair.as_ref().map(|pair| &pair.access_key_id);
                id.is_some() && id == key.access_key_id.as_ref()
            });
            let revocation = Revocation {
                name: name.clone(),
                successor: successor.map(|new| KeyRequest {
                    name: new.name.clone(),
                    pair: new.pair.clone(),
                    revive: new.revive,
                    ..KeyRequest::default()
                }),
            };

            let title = format!("revoke the key {name}");
            Step::new(
                format!("--prune: {name}"),
                Phase::Secrets,
                title,
                Action::Revoke(revocation),
            )
        };

        let dependencies =
            KeyDependencies::of(name, &[key.permissions()]).with_admitting_buckets(plan);
        plan.steps.push(step.providing(dependencies.provided()));
    }
}

/// The keys and buckets whose changes must be ordered with the changes of one key, because together they determine what
/// that key can do.
struct KeyDependencies {
    name: String,
    /// The key's own name, or `*` if it may assume roles.
    keys: String,
    /// Patterns of bucket names.
    buckets: Vec<String>,
}

impl KeyDependencies {
    fn of(name: &str, permissions: &[Permissions]) -> KeyDependencies {
        let may_assume_roles = permissions.iter().any(rights::may_assume_roles);
        KeyDependencies {
            name: name.to_owned(),
            keys: if may_assume_roles { "*" } else { name }.to_owned(),
            buckets: permissions
                .iter()
                .flat_map(rights::bucket_patterns)
                .collect(),
        }
    }

    /// Adds the buckets that admit the key regardless of its permissions. These buckets matter when the key starts or
    /// stops working.
    fn with_admitting_buckets(mut self, plan: &Plan) -> KeyDependencies {
        for (bucket, guest) in &plan.guests {
            if guest.as_ref().is_none_or(|guest| *guest == self.name) {
                self.buckets.push(bucket.clone());
            }
        }
        self
    }

    /// Returns the guards that a restriction of the key provides.
    fn provided(&self) -> Vec<Guard> {
        self.guards(GuardKind::UsersOfBucket)
    }

    /// Returns the guards that a grant to the key needs.
    fn needed(&self) -> Vec<Guard> {
        self.guards(GuardKind::BucketRestrictions)
    }

    fn guards(&self, kind: GuardKind) -> Vec<Guard> {
        let of_buckets = self.buckets.iter().map(|pattern| kind.of(pattern));
        of_buckets
            .chain([GuardKind::KeyRestrictions.of(&self.keys)])
            .collect()
    }
}
