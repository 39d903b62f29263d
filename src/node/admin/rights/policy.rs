//! Compares, intersects and describes policies, statement by statement.
//!
//! The comparison is sound, but not complete. [`is_within`] may fail to recognise that one policy is narrower than
//! another. [`Statements::intersection`] may allow less than both policies have in common, but never more. An empty
//! text stands for no policy.

use std::collections::BTreeMap;

use s3::iam::policy::{Holder, Policy, S3_ARN, key_of_arn};
use serde_json::{Map, Value, json};

use crate::text::listed;

/// The item that stands for all principals, actions or resources.
const ALL: &str = "*";

/// Whether the policy `inner` certainly allows no more than `outer`, and denies no less.
pub fn is_within(inner: &str, outer: &str) -> bool {
    match (Statements::parse(inner), Statements::parse(outer)) {
        (Some(inner), Some(outer)) => inner.is_within(&outer),
        _ => false,
    }
}

/// Returns a phrase for each statement that a change of policy removes or adds.
pub fn describe(old: &str, new: &str) -> Vec<String> {
    if old == new {
        return Vec::new();
    }
    let (Some(old), Some(new)) = (Statements::parse(old), Statements::parse(new)) else {
        return vec!["replace a policy that cannot be read".to_owned()];
    };

    let mut phrases = Vec::new();
    for (start, these, others) in [("no longer ", &old, &new), ("", &new, &old)] {
        for statement in these.0.iter().filter(|it| !others.0.contains(it)) {
            phrases.push(format!("{start}{}", statement.in_words()));
        }
    }

    if phrases.is_empty() {
        phrases.push("reword the policy without changing its effect".to_owned());
    }
    phrases
}

/// The statements of a policy.
#[derive(Clone, Default)]
pub struct Statements(Vec<Statement>);

impl Statements {
    /// Reads a policy without validating it; `None` if it does not have the shape of one.
    pub fn parse(text: &str) -> Option<Statements> {
        if text.is_empty() {
            return Some(Statements::default());
        }

        let document: Value = serde_json::from_str(text).ok()?;
        let statements = items(document.get("Statement")?)
            .iter()
            .map(Statement::parse);
        statements.collect::<Option<_>>().map(Statements)
    }

    /// Returns the policy that allows or denies everything to a key.
    pub fn everything(allows: bool) -> Statements {
        let all = List {
            items: vec![ALL.to_owned()],
            is_negated: false,
        };
        Statements(vec![Statement {
            sid: None,
            allows,
            principals: List::default(),
            actions: all.clone(),
            resources: all,
            conditions: BTreeMap::new(),
        }])
    }

    /// Returns the policy in AWS's JSON.
    pub fn text(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let statements = Vec::from_iter(self.0.iter().map(Statement::to_json));
        json!({"Version": "2012-10-17", "Statement": statements}).to_string()
    }

    /// Whether there is no statement.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns these statements, followed by the others.
    pub fn and(mut self, others: &Statements) -> Statements {
        self.0.extend_from_slice(&others.0);
        self
    }

    /// Returns the statements that allow.
    pub fn allowances(&self) -> Statements {
        Statements(self.with_effect(true).cloned().collect())
    }

    /// Returns the statements that deny.
    pub fn denials(&self) -> Statements {
        Statements(self.with_effect(false).cloned().collect())
    }

    /// Returns the policy without its grants to everyone. Principals that such a statement also lists by name keep
    /// their rights.
    pub fn without_everyone(&self) -> Statements {
        let mut statements = self.0.clone();
        for statement in statements.iter_mut().filter(|it| it.allows) {
            statement.principals.items.retain(|item| item != ALL);
        }

        statements.retain(|statement| !statement.principals.items.is_empty());
        Statements(statements)
    }

    /// Whether these statements certainly allow no more than `outer`, and deny no less.
    pub fn is_within(&self, outer: &Statements) -> bool {
        self.with_effect(true).all(|allow| outer.covers(allow))
            && outer.with_effect(false).all(|deny| self.covers(deny))
    }

    /// Returns the statements that deny what either policy denies, and allow only what both allow.
    pub fn intersection(&self, other: &Statements, holder: Holder<'_>) -> Statements {
        let mut both = Statements::default();
        for deny in self.with_effect(false).chain(other.with_effect(false)) {
            both.add(deny.clone());
        }

        for first in self.with_effect(true) {
            for common in other
                .with_effect(true)
                .filter_map(|it| first.intersection(it))
            {
                // Drop an invalid statement: if the common actions do not apply to the common resources, it allows
                // nothing.
                if Policy::parse(&Statements(vec![common.clone()]).text(), holder).is_ok() {
                    both.add(common);
                }
            }
        }
        both
    }

    /// Whether a statement allows some caller to assume a role.
    pub fn may_assume_roles(&self) -> bool {
        let mut actions = self.with_effect(true).flat_map(|it| &it.actions.items);
        actions.any(|action| action.to_ascii_lowercase().starts_with("sts:"))
    }

    /// Returns patterns that match every bucket that a statement may concern.
    pub fn bucket_patterns(&self) -> Vec<String> {
        let mut patterns = Vec::new();
        for resources in self.0.iter().map(|statement| &statement.resources) {
            if resources.is_negated || resources.has_all() {
                return vec![ALL.to_owned()];
            }
            for path in resources
                .items
                .iter()
                .filter_map(|arn| arn.strip_prefix(S3_ARN))
            {
                patterns.extend(path.split('/').next().map(str::to_owned));
            }
        }

        patterns.sort();
        patterns.dedup();
        patterns
    }

    fn with_effect(&self, allows: bool) -> impl Iterator<Item = &Statement> {
        self.0
            .iter()
            .filter(move |statement| statement.allows == allows)
    }

    fn covers(&self, inner: &Statement) -> bool {
        self.with_effect(inner.allows)
            .any(|outer| outer.covers(inner))
    }

    fn add(&mut self, statement: Statement) {
        if !self.covers(&statement) {
            self.0.push(statement);
        }
    }
}

#[derive(Clone)]
struct Statement {
    sid: Option<Value>,
    allows: bool,
    /// Each is [`ALL`] or `KIND:VALUE`. A key's policy has none.
    principals: List,
    actions: List,
    resources: List,
    /// The values of each condition, by its operator and its key.
    conditions: BTreeMap<(String, String), Vec<String>>,
}

/// Equality ignores the `Sid`, which has no effect.
impl PartialEq for Statement {
    fn eq(&self, other: &Statement) -> bool {
        self.allows == other.allows && self.covers(other) && other.covers(self)
    }
}

impl Statement {
    fn parse(json: &Value) -> Option<Statement> {
        let mut conditions = BTreeMap::new();
        if let Some(block) = json.get("Condition") {
            for (operator, tests) in block.as_object()? {
                for (key, values) in tests.as_object()? {
                    conditions.insert((operator.clone(), key.clone()), texts(values));
                }
            }
        }

        Some(Statement {
            sid: json.get("Sid").cloned(),
            allows: json.get("Effect")?.as_str()? == "Allow",
            principals: List::parse(json, "Principal", principals),
            actions: List::parse(json, "Action", texts),
            resources: List::parse(json, "Resource", texts),
            conditions,
        })
    }

    fn to_json(&self) -> Value {
        let mut json = json!({"Effect": if self.allows { "Allow" } else { "Deny" }});
        if let Some(sid) = &self.sid {
            json["Sid"] = sid.clone();
        }

        let mut by_kind: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for principal in &self.principals.items {
            let (kind, value) = principal.split_once(':').unwrap_or(("AWS", ALL));
            by_kind.entry(kind).or_default().push(value.to_owned());
        }
        if self.principals.items == [ALL] {
            json[self.principals.name("Principal")] = json!(ALL);
        } else if !by_kind.is_empty() {
            let kinds = by_kind
                .iter()
                .map(|(kind, values)| ((*kind).to_owned(), shortest(values)));
            json[self.principals.name("Principal")] = Map::from_iter(kinds).into();
        }

        json[self.actions.name("Action")] = shortest(&self.actions.items);
        json[self.resources.name("Resource")] = shortest(&self.resources.items);
        for ((operator, key), values) in &self.conditions {
            json["Condition"][operator][key] = shortest(values);
        }
        json
    }

    /// Whether this statement applies to every request to which `inner` applies. Both statements must have the same
    /// effect.
    fn covers(&self, inner: &Statement) -> bool {
        // In a Deny, a variable without a value matches more than its text suggests.
        let covers_resource = |outer: &str, item: &str| {
            covers_pattern(outer, item)
                && (self.allows || outer == item || outer == ALL || !item.contains("${"))
        };
        let mut conditions = self.conditions.iter();

        conditions.all(|(test, values)| inner.conditions.get(test) == Some(values))
            && self.principals.covers(&inner.principals, covers_principal)
            && self.actions.covers(&inner.actions, covers_action)
            && self.resources.covers(&inner.resources, covers_resource)
    }

    /// Returns an Allow that both of these Allows cover, if one is found.
    fn intersection(&self, other: &Statement) -> Option<Statement> {
        let mut conditions = self.conditions.clone();
        for (test, values) in &other.conditions {
            if conditions
                .entry(test.clone())
                .or_insert_with(|| values.clone())
                != values
            {
                return None;
            }
        }

        Some(Statement {
            sid: None,
            allows: true,
            principals: self
                .principals
                .intersection(&other.principals, covers_principal)?,
            actions: self.actions.intersection(&other.actions, covers_action)?,
            resources: self
                .resources
                .intersection(&other.resources, covers_pattern)?,
            conditions,
        })
    }

    /// Returns a phrase such as "allow anyone s3:GetObject on site/*".
    fn in_words(&self) -> String {
        let mut words = vec![if self.allows { "allow" } else { "deny" }.to_owned()];
        if !self.principals.items.is_empty() {
            words.push(self.principals.in_words("anyone", principal_in_words));
        }
        words.push(self.actions.in_words("every action", str::to_owned));

        let without_arn = |arn: &str| arn.strip_prefix(S3_ARN).unwrap_or(arn).to_owned();
        words.push(format!(
            "on {}",
            self.resources.in_words("everything", without_arn)
        ));

        for (index, ((operator, key), values)) in self.conditions.iter().enumerate() {
            let conjunction = if index == 0 { "if" } else { "and" };
            words.push(format!(
                "{conjunction} {key} {} {}",
                operator_in_words(operator),
                values.join(" or ")
            ));
        }
        words.join(" ")
    }
}

/// The values of a statement's element, such as `Action`, or of its negated form, such as `NotAction`.
#[derive(Clone, Default)]
struct List {
    items: Vec<String>,
    is_negated: bool,
}

impl List {
    fn parse(statement: &Value, name: &str, read: fn(&Value) -> Vec<String>) -> List {
        let negated = statement.get(format!("Not{name}"));
        List {
            items: negated
                .or(statement.get(name))
                .map(read)
                .unwrap_or_default(),
            is_negated: negated.is_some(),
        }
    }

    fn name(&self, name: &str) -> String {
        let start = if self.is_negated { "Not" } else { "" };
        format!("{start}{name}")
    }

    fn has_all(&self) -> bool {
        self.items.iter().any(|item| item == ALL)
    }

    fn covers(&self, inner: &List, covers: impl Fn(&str, &str) -> bool) -> bool {
        match (self.is_negated, inner.is_negated) {
            (false, false) => inner
                .items
                .iter()
                .all(|item| self.items.iter().any(|outer| covers(outer, item))),
            (false, true) => self.has_all(),
            (true, true) => self.items.iter().all(|item| inner.items.contains(item)),
            (true, false) => false,
        }
    }

    /// Returns the items that both lists cover; `None` if none is found.
    fn intersection(&self, other: &List, covers: fn(&str, &str) -> bool) -> Option<List> {
        if self.covers(other, covers) {
            return Some(other.clone());
        }
        if other.covers(self, covers) {
            return Some(self.clone());
        }
        if self.is_negated || other.is_negated {
            return None;
        }

        let items = common_items(&self.items, &other.items, covers);
        (!items.is_empty()).then_some(List {
            items,
            is_negated: false,
        })
    }

    fn in_words(&self, all: &str, item_in_words: impl Fn(&str) -> String) -> String {
        let word = |item: &String| {
            if item == ALL {
                all.to_owned()
            } else {
                item_in_words(item)
            }
        };
        let words = listed(&Vec::from_iter(self.items.iter().map(word)));
        if self.is_negated {
            format!("{all} except {words}")
        } else {
            words
        }
    }
}

/// Returns the items of each list that an item of the other list covers. `covers` takes the wider item first.
pub(super) fn common_items(
    first: &[String],
    second: &[String],
    covers: fn(&str, &str) -> bool,
) -> Vec<String> {
    let mut common = Vec::new();
    for (these, others) in [(first, second), (second, first)] {
        for item in these {
            if others.iter().any(|outer| covers(outer, item)) && !common.contains(item) {
                common.push(item.clone());
            }
        }
    }
    common
}

fn covers_principal(outer: &str, item: &str) -> bool {
    outer == ALL || outer == item
}

fn covers_pattern(outer: &str, item: &str) -> bool {
    outer == item
        || outer
            .strip_suffix('*')
            .is_some_and(|start| item.starts_with(start))
}

fn covers_action(outer: &str, item: &str) -> bool {
    let outer = outer.to_ascii_lowercase();
    let item = item.to_ascii_lowercase();

    // A wildcard pattern never grants these actions, so they must match exactly.
    if item.starts_with("sts:") || item.starts_with("s3:replicate") {
        return outer == item;
    }
    covers_pattern(&outer, &item)
}

/// Returns the items of a list, or any other value as the only item.
fn items(json: &Value) -> &[Value] {
    json.as_array()
        .map_or(std::slice::from_ref(json), Vec::as_slice)
}

fn texts(json: &Value) -> Vec<String> {
    let text = |item: &Value| {
        item.as_str()
            .map_or_else(|| item.to_string(), str::to_owned)
    };
    items(json).iter().map(text).collect()
}

/// Writes a single value without brackets, so that a policy at its size limit does not grow.
fn shortest(values: &[String]) -> Value {
    match values {
        [only] => json!(only),
        _ => json!(values),
    }
}

fn principals(json: &Value) -> Vec<String> {
    let Some(kinds) = json.as_object() else {
        return texts(json);
    };

    let mut all = Vec::new();
    for (kind, values) in kinds {
        for value in texts(values) {
            all.push(if value == ALL {
                value
            } else {
                format!("{kind}:{value}")
            });
        }
    }
    all
}

fn principal_in_words(principal: &str) -> String {
    match principal.strip_prefix("AWS:").and_then(key_of_arn) {
        Some(name) if name != s3::iam::principal::ROOT_NAME => format!("the key {name}"),
        _ => "the account".to_owned(),
    }
}

fn operator_in_words(operator: &str) -> String {
    match operator {
        "StringEquals" | "NumericEquals" | "DateEquals" | "ArnEquals" | "Bool" => "is".to_owned(),
        "StringNotEquals" | "NumericNotEquals" | "ArnNotEquals" => "is not".to_owned(),
        "StringLike" | "ArnLike" => "matches".to_owned(),
        "StringNotLike" | "ArnNotLike" => "does not match".to_owned(),
        "IpAddress" => "is in".to_owned(),
        "NotIpAddress" => "is not in".to_owned(),
        other => format!("satisfies {other} with"),
    }
}
