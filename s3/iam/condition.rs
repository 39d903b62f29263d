//! The conditions of a policy statement (AWS, "IAM JSON policy elements: Condition operators").

use std::cell::RefCell;
use std::cmp::Ordering;
use std::net::IpAddr;

use engine::FixedState;
use hashbrown::HashMap;

use super::PolicyError;
use super::context::{CallerKey, Context, Key, VALUE_BYTES_MAX, Value};
use super::json::Json;
use super::pattern::{Caseless, Pattern, Variables};
use crate::http::proxies::Cidr;
use crate::http::time::parse_iso8601_ms;

/// Caches the results of the conditions that are the same for all objects of one request. Matching a long header can
/// take milliseconds, and a DeleteObjects must not repeat that for each object.
///
/// A condition is identified by its address, so the cache must be dropped before any policy that it has results for is
/// replaced.
#[derive(Default)]
pub struct ConditionCache(RefCell<HashMap<usize, bool, FixedState>>);

/// One operator on one condition key.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Condition {
    pub(super) key: Key,
    test: Test,
    is_negated: bool,
    if_exists: bool,
    quantifier: Option<Quantifier>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Quantifier {
    All,
    Any,
}

/// A request's value passes if it matches any of the policy's values.
#[derive(Clone, Debug, PartialEq)]
enum Test {
    /// Also serves `StringEquals` and `Bool`, whose patterns have no wildcards.
    Like(Vec<Pattern>),
    EqualsIgnoringCase(Vec<Pattern>),
    /// The results that are accepted when the request's value is compared with a value of the
    /// policy.
    Number(&'static [Ordering], Vec<f64>),
    Date(&'static [Ordering], Vec<f64>),
    Address(Vec<Cidr>),
    /// Whether the key must be absent.
    Null(Vec<bool>),
}

/// Parses the `Condition` of a statement.
pub(super) fn parse(block: &Json, variables: Variables) -> Result<Vec<Condition>, PolicyError> {
    let mut conditions = Vec::new();
    for (operator, keys) in block.entries("Condition")? {
        let keys = keys.entries(operator)?;
        if keys.is_empty() {
            return Err(PolicyError::new(format!(
                "the operator \"{operator}\" has no key"
            )));
        }
        for (key, values) in keys {
            let parsed_key = Key::parse(key)?;
            let values = values.texts(key)?;
            conditions.push(Condition::parse(operator, parsed_key, &values, variables)?);
        }
    }
    Ok(conditions)
}

fn number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses ISO 8601, with or without a time of day, or seconds since 1970, into milliseconds.
fn date(text: &str) -> Option<f64> {
    let ms = if text.len() == "YYYY-MM-DD".len() {
        parse_iso8601_ms(format!("{text}T00:00:00Z").as_bytes())
    } else {
        parse_iso8601_ms(text.as_bytes())
    };
    ms.map(|ms| ms as f64)
        .or_else(|| Some(number(text)? * 1000.0))
}

/// Returns the orders that satisfy a comparison such as `LessThanEquals`.
fn orders(comparison: &str) -> Option<&'static [Ordering]> {
    Some(match comparison {
        "Equals" => &[Ordering::Equal],
        "LessThan" => &[Ordering::Less],
        "LessThanEquals" => &[Ordering::Less, Ordering::Equal],
        "GreaterThan" => &[Ordering::Greater],
        "GreaterThanEquals" => &[Ordering::Greater, Ordering::Equal],
        _ => return None,
    })
}

/// Parses the values of a condition. `kind` describes the expected values in the error message.
fn parse_all<T>(
    values: &[&str],
    kind: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Vec<T>, PolicyError> {
    parse_each(values, |value| {
        parse(value).ok_or_else(|| PolicyError::new(format!("\"{value}\" is not {kind}")))
    })
}

/// Parses values into a list without spare capacity. `collect` could allocate twice as much.
pub(super) fn parse_each<T>(
    values: &[&str],
    parse: impl Fn(&str) -> Result<T, PolicyError>,
) -> Result<Vec<T>, PolicyError> {
    let mut parsed = Vec::with_capacity(values.len());
    for value in values {
        parsed.push(parse(value)?);
    }
    Ok(parsed)
}

fn parse_booleans(values: &[&str]) -> Result<Vec<bool>, PolicyError> {
    parse_all(values, "true or false", |value| {
        value.to_ascii_lowercase().parse().ok()
    })
}

fn unknown_operator(operator: &str) -> PolicyError {
    PolicyError::new(format!(
        "the condition operator \"{operator}\" is not supported"
    ))
}

impl Condition {
    fn parse(
        operator: &str,
        key: Key,
        values: &[&str],
        variables: Variables,
    ) -> Result<Condition, PolicyError> {
        // An operator has the form `[Quantifier:]Name[IfExists]`, and its name may contain `Not`.
        let (quantifier, name) = match operator.split_once(':') {
            None => (None, operator),
            Some(("ForAllValues", name)) => (Some(Quantifier::All), name),
            Some(("ForAnyValue", name)) => (Some(Quantifier::Any), name),
            Some(_) => return Err(unknown_operator(operator)),
        };
        let (name, if_exists) = match name.strip_suffix("IfExists") {
            Some(name) => (name, true),
            None => (name, false),
        };
        let (name, is_negated) = match name.split_once("Not") {
            Some((
                kind @ ("String" | "Arn" | "Numeric" | "Date"),
                test @ ("Equals" | "EqualsIgnoreCase" | "Like"),
            ))
            | Some((kind @ "", test @ "IpAddress")) => (format!("{kind}{test}"), true),
            _ => (name.to_owned(), false),
        };

        if name == "Null" && (if_exists || quantifier.is_some()) {
            return Err(unknown_operator(operator));
        }
        let Some(test) = Test::parse(&name, values, variables)? else {
            return Err(unknown_operator(operator));
        };
        Ok(Condition {
            key,
            test,
            is_negated,
            if_exists,
            quantifier,
        })
    }

    /// Whether the condition holds. `allows` says whether its statement's effect is Allow.
    pub(super) fn holds(&self, context: &dyn Context, allows: bool) -> bool {
        if let Some(cache) = context.cache()
            && self.key.is_fixed_in_request()
        {
            let address = std::ptr::from_ref(self).addr();
            let mut results = cache.0.borrow_mut();
            return *results
                .entry(address)
                .or_insert_with(|| self.evaluate(context, allows));
        }

        self.evaluate(context, allows)
    }

    fn evaluate(&self, context: &dyn Context, allows: bool) -> bool {
        let value = context.get(&self.key);
        let values = match &value {
            Value::Deferred => return allows,
            Value::Unknown => return !allows,
            Value::Absent => &[],
            Value::One(value) | Value::Aliased(value, _) | Value::Spelled(value, _) => {
                std::slice::from_ref(value)
            }
            Value::Many(values) => values.as_slice(),
        };

        if let Test::Null(must_be_absent) = &self.test {
            return must_be_absent.contains(&values.is_empty());
        }

        // A value that is too long to compare decides against the caller: the condition is false in an Allow, and true
        // in a Deny.
        if values.iter().any(|value| value.len() > VALUE_BYTES_MAX) {
            return !allows;
        }

        // Decide whether every value counts as a match, whatever it is. That is the case if an alias or another
        // spelling of the value matches. It is also the case if a pattern has an unknown variable and a match would
        // restrict access, so that an unknown variable decides against the caller too.
        let match_grants = allows != self.is_negated;
        let is_unknown = |pattern: &Pattern| pattern.has_unknown_variable(context);
        let other_name_passes = match value {
            Value::Aliased(_, alias) => self.test.passes(alias, context),
            Value::Spelled(_, spelling) => !match_grants && self.test.passes(spelling, context),
            _ => false,
        };
        let all_pass =
            other_name_passes || (!match_grants && self.patterns().iter().any(is_unknown));

        // Combine the results. Without a quantifier, a negated operator needs all values to pass, and any other
        // operator needs one.
        let mut results = values
            .iter()
            .map(|value| (all_pass || self.test.passes(value, context)) != self.is_negated);
        match (self.quantifier, self.is_negated) {
            _ if values.is_empty() && self.if_exists => true,
            (Some(Quantifier::All), _) | (None, true) => results.all(|passes| passes),
            (Some(Quantifier::Any), _) | (None, false) => results.any(|passes| passes),
        }
    }

    /// Returns the patterns with which the condition compares its key.
    pub(super) fn patterns(&self) -> &[Pattern] {
        match &self.test {
            Test::Like(patterns) | Test::EqualsIgnoringCase(patterns) => patterns,
            Test::Number(..) | Test::Date(..) | Test::Address(_) | Test::Null(_) => &[],
        }
    }

    /// The sum of the matching costs of the condition's patterns; see [`Pattern::cost`].
    pub(super) fn cost(&self) -> usize {
        if let Test::Like(patterns) = &self.test {
            patterns.iter().map(Pattern::cost).sum()
        } else {
            0
        }
    }

    /// Whether the condition limits a statement to fixed callers or networks, so that it is not
    /// public (AWS, "The meaning of public").
    pub(super) fn limits_callers(&self) -> bool {
        use CallerKey::{Account, Arn, Id, Name};
        let is_required =
            !self.is_negated && !self.if_exists && self.quantifier != Some(Quantifier::All);
        if !is_required {
            return false;
        }

        match (&self.key, &self.test) {
            (Key::SourceIp, Test::Address(networks)) => networks.iter().all(Cidr::is_narrow),
            (Key::Caller(Account | Arn | Id | Name), Test::Like(patterns)) => patterns
                .iter()
                .all(|pattern| pattern.is_fixed() && !pattern.matches("anonymous", &Vec::new())),
            _ => false,
        }
    }
}

/// Whether comparing a value with any of the bounds gives one of `orders`. False for a value that
/// could not be parsed.
fn compare(value: Option<f64>, orders: &[Ordering], bounds: &[f64]) -> bool {
    let Some(value) = value else {
        return false;
    };
    bounds
        .iter()
        .filter_map(|bound| value.partial_cmp(bound))
        .any(|order| orders.contains(&order))
}

impl Test {
    /// Parses the values of an operator. `name` is the operator without its quantifier, `Not` and `IfExists`. Returns
    /// `None` if the operator is unknown.
    fn parse(
        name: &str,
        values: &[&str],
        variables: Variables,
    ) -> Result<Option<Test>, PolicyError> {
        if let Some(orders) = name.strip_prefix("Numeric").and_then(orders) {
            let bounds = parse_all(values, "a number", number)?;
            return Ok(Some(Test::Number(orders, bounds)));
        }
        if let Some(orders) = name.strip_prefix("Date").and_then(orders) {
            let bounds = parse_all(values, "a date", date)?;
            return Ok(Some(Test::Date(orders, bounds)));
        }

        let test = match name {
            "StringEquals" => Test::Like(parse_each(values, |value| {
                Pattern::literal(value, variables)
            })?),
            "StringLike" | "ArnEquals" | "ArnLike" => Test::Like(parse_each(values, |value| {
                Pattern::with_wildcards(value, variables)
            })?),
            "StringEqualsIgnoreCase" => {
                let mut patterns = parse_each(values, |value| Pattern::literal(value, variables))?;
                for pattern in &mut patterns {
                    pattern.prepare_ignoring_case();
                }
                Test::EqualsIgnoringCase(patterns)
            }
            "Bool" => {
                let mut patterns = Vec::with_capacity(values.len());
                for value in parse_booleans(values)? {
                    patterns.push(Pattern::literal(&value.to_string(), Variables::Literal)?);
                }
                Test::Like(patterns)
            }
            "Null" => Test::Null(parse_booleans(values)?),
            "IpAddress" => Test::Address(parse_all(
                values,
                "an IP address or network",
                Cidr::parse_any,
            )?),
            _ => return Ok(None),
        };
        Ok(Some(test))
    }

    fn passes(&self, value: &str, context: &dyn Context) -> bool {
        match self {
            Test::Like(patterns) => patterns
                .iter()
                .any(|pattern| pattern.matches(value, context)),
            Test::EqualsIgnoringCase(patterns) => {
                let value = Caseless::new(value);
                patterns
                    .iter()
                    .any(|pattern| pattern.equals_ignoring_case(&value, context))
            }
            Test::Number(orders, bounds) => compare(number(value), orders, bounds),
            Test::Date(orders, bounds) => compare(date(value), orders, bounds),
            Test::Address(networks) => value
                .parse::<IpAddr>()
                .is_ok_and(|address| networks.iter().any(|network| network.contains(address))),
            Test::Null(_) => false,
        }
    }
}
