//! Describes the changes to a bucket's settings and quotas in plain words. An XML element that has no special wording
//! is shown under its own name, so that no difference is hidden.

use hamster_node::admin::api::{BucketSetting, VERSIONING_ENABLED};
use hamster_node::admin::rights;
use hamster_node::text::{self, counted, listed};
use toml::{Table, Value};

use super::elements::from_xml;
use super::file::Size;

/// Returns a phrase for each difference between two documents of a setting.
pub fn setting(setting: BucketSetting, old: &str, new: &str) -> Vec<String> {
    let (noun, describe): (&str, fn(Table) -> String) = match setting {
        BucketSetting::Policy => return rights::policy::describe(old, new),
        BucketSetting::Versioning if new == VERSIONING_ENABLED => {
            return vec!["turn on versioning".to_owned()];
        }
        BucketSetting::Versioning => return vec!["suspend versioning".to_owned()],
        BucketSetting::Encryption => return vec!["encrypt by default".to_owned()],
        BucketSetting::StorageClass => {
            let [old, new] =
                [old, new].map(|class| Some(if class.is_empty() { "STANDARD" } else { class }));
            return Vec::from_iter(text::change("the default storage class", old, new));
        }
        BucketSetting::ObjectLock => return object_lock(old, new),
        BucketSetting::PublicAccessBlock => return public_access_block(old, new),
        BucketSetting::Tags => ("the tag", tag),
        BucketSetting::Cors => ("the CORS rule", cors_rule),
        BucketSetting::Lifecycle => ("the lifecycle rule", lifecycle_rule),
        BucketSetting::Notification => ("the notification", with_elements),
        BucketSetting::Replication => ("the replication rule", with_elements),
        BucketSetting::Website => ("the website", with_elements),
    };

    let old_rules = rules(setting, old);
    let new_rules = rules(setting, new);
    let mut phrases = Vec::new();
    for (verb, these, others) in [
        ("remove", &old_rules, &new_rules),
        ("add", &new_rules, &old_rules),
    ] {
        for rule in these.iter().filter(|rule| !others.contains(rule)) {
            phrases.push(format!("{verb} {noun} {}", describe(rule.clone())));
        }
    }

    if phrases.is_empty() {
        phrases.push(format!("replace its {} configuration", setting.name()));
    }
    phrases
}

/// Describes the change of a limit in bytes, where 0 means no limit. Returns `None` if the limit does not change.
pub fn byte_limit(subject: &str, old: Option<u64>, declared: Option<u64>) -> Option<String> {
    limit(subject, old, declared, |bytes| match Size::of(bytes) {
        Size::Bytes(bytes) => counted(bytes, "byte"),
        Size::WithUnit(text) => text,
    })
}

/// Describes the change of a limit of objects or buckets, as [`byte_limit`] does.
pub fn count_limit(subject: &str, old: Option<u64>, declared: Option<u64>) -> Option<String> {
    limit(subject, old, declared, |count| count.to_string())
}

fn limit(
    subject: &str,
    old: Option<u64>,
    declared: Option<u64>,
    show: fn(u64) -> String,
) -> Option<String> {
    let [old, new] = [old.unwrap_or(0), declared?].map(|limit| (limit != 0).then(|| show(limit)));
    text::change(subject, old, new)
}

/// Returns the children of a document's root, or an empty table if a tenant's document cannot be parsed.
fn elements(document: &str) -> Table {
    from_xml(document).ok().flatten().unwrap_or_default()
}

/// Divides a document into the parts that are added and removed as a whole.
fn rules(setting: BucketSetting, document: &str) -> Vec<Table> {
    let mut root = elements(document);
    if setting == BucketSetting::Website {
        return Vec::from_iter((!root.is_empty()).then_some(root));
    }
    if setting == BucketSetting::Tags {
        root = take_table(&mut root, "TagSet");
    }

    let role = root.remove("Role");
    let mut rules = Vec::new();
    for value in root.into_iter().flat_map(|(_, value)| items(value)) {
        if let Value::Table(mut rule) = value {
            rule.extend(role.clone().map(|role| ("Target".to_owned(), role)));
            rules.push(rule);
        }
    }
    rules
}

fn object_lock(old: &str, new: &str) -> Vec<String> {
    let retention = |document: &str| {
        let mut rule = take_table(&mut elements(document), "Rule");
        let mut retention = take_table(&mut rule, "DefaultRetention");
        let mode = take(&mut retention, "Mode")?;
        let period = take_count(&mut retention, "Days", "day")
            .or_else(|| take_count(&mut retention, "Years", "year"))?;
        Some(format!("{period} in {mode} mode"))
    };

    let mut phrases = Vec::from_iter(old.is_empty().then(|| "turn on Object Lock".to_owned()));
    phrases.extend(text::change(
        "the default retention",
        retention(old),
        retention(new),
    ));
    phrases
}

fn public_access_block(old: &str, new: &str) -> Vec<String> {
    let [old_flags, new_flags] = [old, new].map(elements);
    let mut phrases = Vec::new();
    for (flag, words) in [
        ("BlockPublicAcls", "refuse public ACLs"),
        ("IgnorePublicAcls", "ignore public ACLs"),
        ("BlockPublicPolicy", "refuse public policies"),
        (
            "RestrictPublicBuckets",
            "keep anonymous callers out despite a public policy",
        ),
    ] {
        match [&old_flags, &new_flags].map(|flags| flags.get(flag) == Some(&Value::Boolean(true))) {
            [false, true] => phrases.push(format!("{words} ({flag})")),
            [true, false] => phrases.push(format!("no longer {words} ({flag})")),
            _ => {}
        }
    }

    if phrases.is_empty() {
        let verb = if new.is_empty() {
            "remove the"
        } else {
            "add a"
        };
        phrases.push(format!("{verb} public access block that blocks nothing"));
    }
    phrases
}

fn tag(mut tag: Table) -> String {
    let [key, value] = ["Key", "Value"].map(|name| take(&mut tag, name).unwrap_or_default());
    format!("{key}={value}")
}

fn cors_rule(mut rule: Table) -> String {
    let [methods, origins] =
        ["AllowedMethod", "AllowedOrigin"].map(|name| take(&mut rule, name).unwrap_or_default());
    let origins = if origins == "*" {
        "any origin"
    } else {
        &origins
    };
    format!(
        "that allows {methods} from {origins} {}",
        with_elements(rule)
    )
    .trim_end()
    .to_owned()
}

fn lifecycle_rule(mut rule: Table) -> String {
    let mut words = Vec::from_iter(take(&mut rule, "ID"));
    if take(&mut rule, "Status").is_some_and(|status| status != "Enabled") {
        words.push("(disabled)".to_owned());
    }

    let mut filter = take_table(&mut rule, "Filter");
    let conjunction = take_table(&mut filter, "And");
    filter.extend(conjunction);
    let prefix = take(&mut filter, "Prefix").or_else(|| take(&mut rule, "Prefix"));
    words.push(match prefix.filter(|prefix| !prefix.is_empty()) {
        Some(prefix) => format!("for objects under {prefix}"),
        None => "for all objects".to_owned(),
    });
    words.push(with_elements(filter));

    let mut actions = Vec::new();
    for (element, verb) in [
        ("Expiration", "deletes them"),
        ("Transition", "moves them"),
        ("NoncurrentVersionExpiration", "deletes their old versions"),
        ("NoncurrentVersionTransition", "moves their old versions"),
        (
            "AbortIncompleteMultipartUpload",
            "aborts their unfinished uploads",
        ),
    ] {
        for value in rule.remove(element).map(items).unwrap_or_default() {
            actions.push(lifecycle_action(
                verb,
                value.as_table().cloned().unwrap_or_default(),
            ));
        }
    }
    words.push(format!("that {}", listed(&actions)));
    words.push(with_elements(rule));

    words.retain(|word| !word.is_empty());
    words.join(" ")
}

fn lifecycle_action(verb: &str, mut action: Table) -> String {
    match take(&mut action, "ExpiredObjectDeleteMarker").as_deref() {
        Some("true") => return "removes their expired delete markers".to_owned(),
        Some(_) => return "keeps their expired delete markers".to_owned(),
        None => {}
    }

    let mut words = vec![verb.to_owned()];
    words.extend(take(&mut action, "StorageClass").map(|class| format!("to {class}")));
    for name in ["Days", "NoncurrentDays", "DaysAfterInitiation"] {
        words.extend(take_count(&mut action, name, "day").map(|days| format!("after {days}")));
    }
    words.extend(take(&mut action, "Date").map(|date| format!("from {date} on")));
    words.extend(
        take(&mut action, "NewerNoncurrentVersions")
            .map(|count| format!("except for the newest {count}")),
    );
    words.push(with_elements(action));
    words.join(" ").trim_end().to_owned()
}

/// Returns a phrase such as "with index document suffix index.html", or an empty string for an empty table.
fn with_elements(table: Table) -> String {
    let mut phrases = Vec::new();
    add_elements(&mut phrases, "", table);
    if phrases.is_empty() {
        String::new()
    } else {
        format!("with {}", listed(&phrases))
    }
}

fn add_elements(phrases: &mut Vec<String>, parent: &str, table: Table) {
    for (name, value) in table {
        let path = format!("{parent}{} ", name_in_words(&name));
        let mut values = Vec::new();
        for item in items(value) {
            match item {
                Value::Table(children) => add_elements(phrases, &path, children),
                other => values.push(scalar(&other)),
            }
        }

        values.retain(|value| !value.is_empty());
        if !values.is_empty() {
            phrases.push(format!("{path}{}", values.join(" or ")));
        }
    }
}

/// Turns `MaxAgeSeconds` into "max age seconds".
fn name_in_words(name: &str) -> String {
    let mut words = String::new();
    let mut follows_capital = true;
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !follows_capital {
            words.push(' ');
        }
        follows_capital = letter.is_ascii_uppercase();
        words.push(letter.to_ascii_lowercase());
    }
    words
}

/// Removes an element, and returns its values.
fn take(table: &mut Table, name: &str) -> Option<String> {
    let values = items(table.remove(name)?);
    Some(listed(&Vec::from_iter(values.iter().map(scalar))))
}

fn take_count(table: &mut Table, name: &str, noun: &str) -> Option<String> {
    let count = table.remove(name)?.as_integer()?;
    Some(counted(count.unsigned_abs(), noun))
}

fn take_table(table: &mut Table, name: &str) -> Table {
    match table.remove(name) {
        Some(Value::Table(children)) => children,
        _ => Table::new(),
    }
}

fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items,
        single => vec![single],
    }
}

fn scalar(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
