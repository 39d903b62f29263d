//! Text with wildcards and policy variables (AWS, "IAM policy elements: Variables and tags"). The value of a variable is always
//! literal, so a `*` in a name or a header grants nothing.

use super::context::{Context, Key, Value};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    Text(String),
    /// `*`.
    Any,
    /// `?`.
    One,
    /// A variable, and its default.
    Variable(Key, Option<String>),
}

/// A parsed pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pattern(Vec<Token>);

/// Whether `text` matches a pattern in which `*` stands for any text and `?` for one character.
pub fn matches_wildcard(pattern: &str, text: &str) -> bool {
    Pattern::parse(pattern, true, false).is_ok_and(|pattern| pattern.matches(text, &Vec::new()))
}

impl Pattern {
    pub(super) fn parse(mut text: &str, has_wildcards: bool, has_variables: bool) -> Result<Pattern, String> {
        let mut pattern = Pattern::default();
        while let Some(first) = text.chars().next() {
            if let Some(rest) = text.strip_prefix("${").filter(|_| has_variables) {
                let (name, rest) =
                    rest.split_once('}').ok_or_else(|| format!("the variable in {text:?} has no end"))?;
                match name {
                    "*" | "?" | "$" => pattern.push_text(name),
                    _ => pattern.0.push(variable(name)?),
                }
                text = rest;
                continue;
            }
            let (character, rest) = text.split_at(first.len_utf8());
            match first {
                '*' if has_wildcards => pattern.0.push(Token::Any),
                '?' if has_wildcards => pattern.0.push(Token::One),
                _ => pattern.push_text(character),
            }
            text = rest;
        }
        Ok(pattern)
    }

    fn push_text(&mut self, more: &str) {
        match self.0.last_mut() {
            Some(Token::Text(text)) => text.push_str(more),
            _ => self.0.push(Token::Text(more.to_owned())),
        }
    }

    /// Whether it has neither wildcards nor variables.
    pub(super) fn is_fixed(&self) -> bool {
        self.0.iter().all(|token| matches!(token, Token::Text(_)))
    }

    /// The number of steps that a match can take for each character of the text, beyond a single comparison.
    pub(super) fn cost(&self) -> usize {
        let first_wildcard = self.0.iter().position(|token| matches!(token, Token::Any | Token::One));
        let weight = |token: &Token| if matches!(token, Token::Variable(..)) { 8 } else { 1 };
        first_wildcard.map_or(0, |at| self.0[at + 1..].iter().map(weight).sum())
    }

    /// Whether it matches all of `text`. A variable without a value matches nothing.
    pub(super) fn matches(&self, text: &str, context: &dyn Context) -> bool {
        // Only the last `*` is ever extended, so the time is at most the product of both lengths.
        let (mut at, mut rest, mut last_star) = (0, text, None);
        loop {
            let after = match self.0.get(at) {
                None if rest.is_empty() => return true,
                None => None,
                Some(Token::Any) if at + 1 == self.0.len() => return true,
                Some(Token::Any) => {
                    last_star = Some((at, rest));
                    Some(rest)
                }
                Some(Token::One) => without_first(rest),
                Some(Token::Text(literal)) => rest.strip_prefix(literal.as_str()),
                Some(Token::Variable(key, default)) => match (context.get(key), default) {
                    (Value::One(value), _) => rest.strip_prefix(&*value),
                    (_, Some(default)) => rest.strip_prefix(default.as_str()),
                    (_, None) => return false,
                },
            };
            (at, rest) = match after {
                Some(after) => (at + 1, after),
                None => {
                    last_star = last_star.and_then(|(star, from)| Some((star, without_first(from)?)));
                    let Some((star, from)) = last_star else { return false };
                    (star + 1, from)
                }
            };
        }
    }

    /// Whether a pattern without wildcards equals `text`, whatever the case.
    pub(super) fn equals_ignoring_case(&self, text: &str, context: &dyn Context) -> bool {
        let piece = |token: &Token| match token {
            Token::Text(text) => Some(text.clone()),
            Token::Variable(key, default) => match context.get(key) {
                Value::One(value) => Some(value.into_owned()),
                _ => default.clone(),
            },
            Token::Any | Token::One => None,
        };
        self.0
            .iter()
            .map(piece)
            .collect::<Option<String>>()
            .is_some_and(|own| own.to_lowercase() == text.to_lowercase())
    }
}

fn without_first(text: &str) -> Option<&str> {
    let mut characters = text.chars();
    characters.next().map(|_| characters.as_str())
}

/// Parses `key` or `key, 'default'`.
fn variable(text: &str) -> Result<Token, String> {
    let (name, default) =
        text.split_once(',').map_or((text, None), |(name, default)| (name, Some(default.trim())));
    let unquoted = |default: &str| {
        let inner = default.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
        inner
            .map(str::to_owned)
            .ok_or_else(|| format!("the default of the variable {name:?} must be in single quotes"))
    };
    match Key::parse(name.trim())? {
        key @ (Key::Caller(_) | Key::SourceIp | Key::Region | Key::Account) => {
            Ok(Token::Variable(key, default.map(unquoted).transpose()?))
        }
        _ => Err(format!(
            "{name:?} cannot be a variable: use a key that describes the caller, such as aws:username"
        )),
    }
}
