//! Translates MinIO's policy statements for one caller into rights for Hamster's actions. A [`Gate`] says how MinIO
//! authorises one of Hamster's actions.

use std::collections::{BTreeMap, BTreeSet};

use s3::iam::action::Action;
use s3::iam::policy::S3_ARN;
use serde_json::{Value, json};

use super::actions::{self, GATES, Gate, IMPLIED_BY_READING, Target};
use super::conditions::{Conditions, Examined};
use super::document::{Effect, Statement};
use super::resources::{self, Resources};

const ASSUME_ROLE: &str = "sts:AssumeRole";
const ANY_EQUALS: &str = "ForAnyValue:StringEquals";

/// The caller to whom statements apply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller<'a> {
    /// A user, or one of its service accounts.
    User(&'a str),
    /// The only caller to whom MinIO applies a bucket's policy.
    Anonymous,
}

impl<'a> Caller<'a> {
    pub(super) fn name(self) -> &'a str {
        match self {
            Caller::User(name) => name,
            Caller::Anonymous => "",
        }
    }
}

/// The requests for one action that a statement covers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    conditions: Conditions,
    resources: Resources,
}

impl Scope {
    fn unconditional(resources: Resources) -> Scope {
        Scope {
            conditions: Conditions::new(),
            resources,
        }
    }

    /// Whether the scope has neither conditions nor a NotResource. Only for such scopes can one Deny express the
    /// complement.
    fn is_plain(&self) -> bool {
        self.conditions.is_empty() && !self.resources.is_negated
    }
}

type ScopesByAction = BTreeMap<&'static str, Vec<Scope>>;

/// What a caller may do.
#[derive(Default)]
pub(super) struct Rights {
    is_anonymous: bool,
    allows: ScopesByAction,
    denies: ScopesByAction,
    /// The caller may do everything at MinIO, also through its admin API.
    pub(super) is_admin: bool,
    /// The caller may use some part of MinIO's admin API.
    pub(super) has_admin_actions: bool,
    /// How the translation differs from the original, in one sentence for each difference.
    pub(super) differences: BTreeSet<String>,
}

impl Rights {
    /// Evaluates the statements of all policies of a caller.
    pub(super) fn of<'a>(
        statements: impl IntoIterator<Item = &'a Statement>,
        caller: Caller<'_>,
    ) -> Rights {
        let mut rights = Rights {
            is_anonymous: caller == Caller::Anonymous,
            ..Rights::default()
        };

        let mut statements: Vec<&Statement> = statements.into_iter().collect();
        if rights.is_anonymous
            && !statements
                .iter()
                .all(|statement| statement.names_anonymous())
        {
            rights
                .differ("a statement for named principals has no effect at MinIO, and is left out");
            statements.retain(|statement| statement.names_anonymous());
        }

        let examined = Vec::from_iter(statements.iter().map(|it| Examined::new(it, caller)));
        let examined = Vec::from_iter(&examined);

        // Collect the Allows before the Denies, whose reports depend on them.
        for gate in GATES {
            if !rights.applies(gate) {
                continue;
            }
            let allows = rights.scopes(&examined, Effect::Allow, gate, caller);
            if !allows.is_empty() {
                rights.allows.insert(gate.action, allows);
            }
        }

        // Keep a Deny even without a matching Allow, because a bucket's policy or an ACL can grant the action.
        for gate in actions::deniable() {
            if rights.applies(gate) {
                rights.add_denies(&examined, gate, caller);
            }
        }

        // Hamster lets every reader of an object perform these actions, so deny them wherever MinIO does not allow
        // them.
        if rights.allows.contains_key("s3:GetObject") {
            for gate in &IMPLIED_BY_READING {
                let allows = rights.scopes(&examined, Effect::Allow, gate, caller);
                rights.deny_outside(gate.action, &allows);
            }
        }

        rights.check_listing_denies(&statements);
        if statements
            .iter()
            .any(|statement| resources::has_single_character_wildcard(statement))
        {
            rights.differ(
                "a ? matches one byte at MinIO and one character here, which differs for \
                 keys that are not ASCII",
            );
        }
        if !rights.is_anonymous {
            rights.evaluate_other_services(&statements);
        }
        rights
    }

    fn differ(&mut self, sentence: impl Into<String>) {
        self.differences.insert(sentence.into());
    }

    /// Whether the caller's policy applies to a gate in both MinIO and Hamster.
    fn applies(&self, gate: &Gate) -> bool {
        let needs_user = gate.target == Target::Service
            || matches!(gate.action, "s3:CreateBucket" | "s3:PutBucketCORS");
        !(self.is_anonymous && needs_user)
    }

    /// Denies a gate's action where MinIO would, and where a statement denies it by Hamster's name.
    fn add_denies(&mut self, statements: &[&Examined<'_>], gate: &Gate, caller: Caller<'_>) {
        let mut scopes = self.scopes(statements, Effect::Deny, gate, caller);

        if let Some(own_gate) = gate.by_own_name() {
            let mut naming = statements.to_vec();
            naming.retain(|statement| statement.names(gate.action));
            scopes.extend(self.scopes(&naming, Effect::Deny, &own_gate, caller));
        }

        self.denies.entry(gate.action).or_default().extend(scopes);
    }

    /// Returns the scopes of the statements that have this effect and cover a gate.
    fn scopes(
        &mut self,
        statements: &[&Examined<'_>],
        effect: Effect,
        gate: &Gate,
        caller: Caller<'_>,
    ) -> Vec<Scope> {
        let mut minio_actions = gate.minio_actions().to_vec();
        if effect == Effect::Deny {
            minio_actions.extend(gate.also_denied_by);
        }

        let mut scopes = Vec::new();
        for statement in statements {
            if statement.effect == effect
                && minio_actions.iter().any(|action| statement.covers(action))
            {
                scopes.extend(self.scope(statement, gate, caller));
            }
        }
        scopes
    }

    /// Returns the requests that a statement covers for a gate; `None` if there are none, or if the statement is an
    /// Allow that cannot be translated completely. Records the resulting differences.
    fn scope(
        &mut self,
        statement: &Examined<'_>,
        gate: &Gate,
        caller: Caller<'_>,
    ) -> Option<Scope> {
        let mut translation = statement.translate(Action::named(gate.action)?)?;
        let resources = match resources::translate(statement, gate.target, caller) {
            Ok(resources) => resources?,
            Err(resource) => {
                translation.unknown.push(resource);
                Resources::all()
            }
        };
        let is_allow = statement.effect == Effect::Allow;

        // Report an untranslatable Deny only if the action is allowed somewhere. Otherwise the wider Deny takes away
        // nothing that MinIO granted.
        let is_implied = IMPLIED_BY_READING.iter().any(|it| it.action == gate.action);
        let allowing_action = if is_implied {
            "s3:GetObject"
        } else {
            gate.action
        };
        let is_noticed = is_allow || self.allows.contains_key(allowing_action);
        if is_noticed {
            let consequence = if is_allow {
                "its Allow is left out"
            } else {
                "its Deny applies without that limit"
            };
            for part in &translation.unknown {
                self.differ(format!(
                    "{part} cannot be translated for all actions, and for those {consequence}"
                ));
            }
        }
        if is_allow && !translation.unknown.is_empty() {
            return None;
        }

        if translation.kept.values().any(|keys| {
            keys.contains_key("aws:SourceIp") || keys.contains_key("aws:SecureTransport")
        }) {
            self.differ(
                "a condition on the client's address or on TLS needs --trust-proxy if \
                 Hamster runs behind a proxy",
            );
        }
        Some(Scope {
            conditions: translation.kept,
            resources,
        })
    }

    /// Denies an action wherever none of the scopes allows it.
    fn deny_outside(&mut self, action: &'static str, allows: &[Scope]) {
        let mut patterns = BTreeSet::new();
        for scope in allows.iter().filter(|scope| scope.is_plain()) {
            patterns.extend(scope.resources.patterns.iter().cloned());
        }
        let Some(outside) = Resources::except(patterns) else {
            return;
        };

        self.denies
            .entry(action)
            .or_default()
            .push(Scope::unconditional(outside));
        if !allows.iter().all(Scope::is_plain) {
            self.differ(format!(
                "an Allow of {action} with a condition or a NotResource cannot be \
                 combined with the other rights, and is left out"
            ));
        }
    }

    /// Reports the Denies that cannot be expressed exactly with Hamster's listing actions.
    fn check_listing_denies(&mut self, statements: &[&Statement]) {
        for action in statements
            .iter()
            .filter_map(|it| denied_part_of_listing(it))
        {
            self.differ(format!(
                "a Deny of {action} has no effect: deny s3:ListBucket instead"
            ));
        }

        // MinIO lists versions if either action is allowed.
        let denies_only_one = |statement: &&Statement| {
            statement.effect == Effect::Deny
                && statement.covers("s3:ListBucket") != statement.covers("s3:ListBucketVersions")
        };
        if self.allows.contains_key("s3:ListBucketVersions")
            && statements.iter().any(denies_only_one)
        {
            self.differ("a Deny of either s3:ListBucket or s3:ListBucketVersions now prevents the listing of versions");
        }
    }

    /// Evaluates the actions of MinIO's admin API and of STS, for which MinIO ignores resources.
    fn evaluate_other_services(&mut self, statements: &[&Statement]) {
        let mut has_deny = false;
        let mut allows_all_of_s3 = false;
        let mut allows_all_of_admin = false;

        for statement in statements {
            let actions = &statement.action.0;
            if statement.effect == Effect::Deny {
                has_deny = true;
                // Hamster authorises both requests with one action, because they return the same credentials.
                if statement.covers(ASSUME_ROLE) || statement.names("sts:GetSessionToken") {
                    self.deny_sessions();
                }
                continue;
            }

            self.has_admin_actions |= actions.iter().any(|action| action.starts_with("admin:"));
            if statement.condition.is_empty()
                && statement.not_action.0.is_empty()
                && statement.not_resource.0.is_empty()
            {
                let covers_all_resources = statement
                    .resource
                    .0
                    .iter()
                    .any(|arn| arn.strip_prefix(S3_ARN).unwrap_or(arn) == "*");
                allows_all_of_s3 |= covers_all_resources && statement.covers("s3:*");
                allows_all_of_admin |= actions.iter().any(|action| action == "admin:*");
            }
        }

        self.is_admin = allows_all_of_s3 && allows_all_of_admin && !has_deny;
    }

    /// Denies temporary credentials, which every key of Hamster can otherwise get for itself.
    pub(super) fn deny_sessions(&mut self) {
        self.denies
            .insert(ASSUME_ROLE, vec![Scope::unconditional(Resources::all())]);
    }

    /// Returns the rights that both sets grant. A service account has the intersection of its own rights and its
    /// parent's.
    pub(super) fn intersect(self, mut other: Rights) -> Rights {
        let mut both = Rights {
            is_admin: self.is_admin && other.is_admin,
            has_admin_actions: self.has_admin_actions && other.has_admin_actions,
            denies: self.denies,
            differences: self.differences,
            ..Rights::default()
        };

        both.differences.extend(other.differences);
        for (action, scopes) in other.denies {
            both.denies.entry(action).or_default().extend(scopes);
        }

        for (action, own) in self.allows {
            let Some(others) = other.allows.remove(action) else {
                continue;
            };

            // A policy cannot intersect two Allows. Keep the Allows of one side, and deny everything that the other
            // side does not allow. Only plain scopes can be turned into such a Deny, so prefer a side that has no
            // others.
            let allows_everywhere = own.contains(&Scope::unconditional(Resources::all()));
            let (allowed, limit) = if allows_everywhere || own.iter().all(Scope::is_plain) {
                (others, own)
            } else {
                (own, others)
            };
            both.allows.insert(action, allowed);
            both.deny_outside(action, &limit);
        }
        both
    }

    /// Returns Hamster's policy for these rights; `None` if it would be empty.
    pub(super) fn to_policy(&self) -> Option<String> {
        let mut statements = Vec::new();
        for (effect, scopes_by_action) in [("Allow", &self.allows), ("Deny", &self.denies)] {
            let mut actions_by_scope: BTreeMap<Scope, Vec<&str>> = BTreeMap::new();
            for (action, scopes) in scopes_by_action {
                for scope in merge(scopes) {
                    actions_by_scope.entry(scope).or_default().push(action);
                }
            }

            for (scope, mut actions) in actions_by_scope {
                if effect == "Deny" && !self.is_anonymous && has_all_actions(&scope, &actions) {
                    actions.retain(|action| !action.starts_with("s3:"));
                    actions.push("s3:*");
                }
                statements.push(self.statement(effect, &actions, scope));
            }
        }

        if statements.is_empty() {
            return None;
        }
        Some(json!({"Version": "2012-10-17", "Statement": statements}).to_string())
    }

    fn statement(&self, effect: &str, actions: &[&str], mut scope: Scope) -> Value {
        let mut statement = json!({"Effect": effect, "Action": actions});

        let element = if scope.resources.is_negated {
            "NotResource"
        } else {
            "Resource"
        };
        statement[element] = if scope.resources == Resources::all() {
            json!("*")
        } else {
            scope
                .resources
                .patterns
                .iter()
                .map(|pattern| format!("{S3_ARN}{pattern}"))
                .collect()
        };

        if self.is_anonymous {
            statement["Principal"] = json!("*");
            // Use the equivalent `ForAnyValue:StringEquals`. Otherwise `mc anonymous set none` would remove the prefix
            // from `StringEquals` but keep the statement, which would then cover all prefixes.
            if !scope.conditions.contains_key(ANY_EQUALS)
                && let Some(keys) = scope.conditions.remove("StringEquals")
            {
                scope.conditions.insert(ANY_EQUALS.to_owned(), keys);
            }

            let keys = scope
                .conditions
                .entry("StringEquals".to_owned())
                .or_default();
            keys.insert("aws:PrincipalType".to_owned(), vec!["Anonymous".to_owned()]);
        }

        if !scope.conditions.is_empty() {
            statement["Condition"] = json!(scope.conditions);
        }
        statement
    }
}

/// Returns an action whose Deny has no effect, because the statement does not also deny `s3:ListBucket`.
pub(super) fn denied_part_of_listing(statement: &Statement) -> Option<&'static str> {
    if statement.effect == Effect::Allow || statement.covers("s3:ListBucket") {
        return None;
    }
    let mut parts = actions::PART_OF_LISTING.into_iter();
    parts.find(|action| statement.names(action))
}

/// Whether `actions` has every action that can apply to the resources of a scope, so that the shorter `s3:*` is
/// equivalent.
fn has_all_actions(scope: &Scope, actions: &[&str]) -> bool {
    let patterns = || scope.resources.patterns.iter();
    let has_only_objects = patterns().all(|pattern| pattern.contains('/'));
    let has_only_buckets = patterns().all(|pattern| !pattern.contains(['/', '*', '?']));

    let can_apply = |gate: &&Gate| match gate.target {
        Target::Service => !has_only_objects && !has_only_buckets,
        Target::Bucket => !has_only_objects,
        Target::Object | Target::ObjectsOfBucket => !has_only_buckets,
    };
    let mut gates = actions::deniable().filter(can_apply);
    scope.is_plain() && gates.all(|gate| actions.contains(&gate.action))
}

/// Merges the scopes that differ only in the resources that they name.
fn merge(scopes: &[Scope]) -> BTreeSet<Scope> {
    let mut merged = BTreeSet::new();
    let mut patterns_by_conditions: BTreeMap<&Conditions, BTreeSet<String>> = BTreeMap::new();
    for scope in scopes {
        if scope.resources.is_negated {
            merged.insert(scope.clone());
        } else {
            let patterns = patterns_by_conditions.entry(&scope.conditions).or_default();
            patterns.extend(scope.resources.patterns.iter().cloned());
        }
    }

    for (conditions, patterns) in patterns_by_conditions {
        merged.extend(Resources::matching(patterns).map(|resources| Scope {
            conditions: conditions.clone(),
            resources,
        }));
    }
    merged
}
