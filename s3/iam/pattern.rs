//! Text with wildcards and policy variables (AWS, "IAM policy elements: Variables and tags"). The
//! value of a variable is always literal, so a `*` in a name or a header grants nothing.

use std::borrow::Cow;
use std::cell::OnceCell;

use smallvec::SmallVec;

use super::PolicyError;
use super::context::{CallerKey, Context, Key, Value};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    Text(String),
    /// `*`.
    Any,
    /// `?`.
    One,
    Variable(Box<Variable>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Variable {
    key: Key,
    default: Option<String>,
}

impl Variable {
    fn value<'a>(&'a self, context: &'a dyn Context) -> Option<Cow<'a, str>> {
        match context.get(&self.key) {
            Value::One(value) | Value::Aliased(value, _) | Value::Spelled(value, _) => Some(value),
            Value::Unknown => None,
            _ => self.default.as_deref().map(Cow::Borrowed),
        }
    }

    /// Whether the variable stands for a value that the server cannot know. A name that is missing from a person's
    /// token counts as unknown, because people can often remove their own names at the identity provider.
    fn is_unknown(&self, context: &dyn Context) -> bool {
        match context.get(&self.key) {
            Value::Unknown => true,
            Value::Absent if self.default.is_none() => {
                matches!(
                    self.key,
                    Key::Caller(CallerKey::Email | CallerKey::Username)
                ) && context.get(&Key::Caller(CallerKey::Subject)) != Value::Absent
            }
            _ => false,
        }
    }
}

/// A request's value for case-insensitive comparisons. Its lower-case copy is made only when it is compared with a
/// pattern of about its length.
pub(super) struct Caseless<'a> {
    text: &'a str,
    lower_case: OnceCell<String>,
}

impl<'a> Caseless<'a> {
    pub(super) fn new(text: &'a str) -> Caseless<'a> {
        Caseless {
            text,
            lower_case: OnceCell::new(),
        }
    }

    fn equals(&self, lower_case: &str) -> bool {
        // Lower-casing shrinks a text by at most a factor of three: the Kelvin sign's three bytes become `k`.
        self.text.len() <= 3 * lower_case.len()
            && self.lower_case.get_or_init(|| self.text.to_lowercase()) == lower_case
    }
}

/// A parsed pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pattern {
    tokens: Vec<Token>,
}

/// The [cost](Pattern::cost) of a variable after a wildcard. Every other token costs 1.
const VARIABLE_COST: usize = 8;

/// The text that stands for each wildcard in an [`Example`].
pub(super) const WILDCARD_EXAMPLE: &str = "x";

/// A text that matches a pattern.
pub(super) struct Example {
    pub(super) text: String,
    /// The length of the text before the pattern's first wildcard.
    pub(super) start_bytes: usize,
}

impl Example {
    /// The prefix that all matching texts share.
    pub(super) fn start(&self) -> &str {
        &self.text[..self.start_bytes]
    }

    /// Returns the example without a prefix that all matching texts have.
    pub(super) fn strip_prefix(&self, prefix: &str) -> Option<Example> {
        Some(Example {
            text: self.text.strip_prefix(prefix)?.to_owned(),
            start_bytes: self.start_bytes.checked_sub(prefix.len())?,
        })
    }
}

/// The meaning of `${...}` in a pattern, which depends on the policy's version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Variables {
    Expanded,
    Literal,
}

/// The meaning of `*` and `?` in a pattern.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wildcards {
    Expanded,
    Literal,
}

/// Whether `text` matches a pattern in which `*` stands for any text and `?` for one character.
pub fn matches_wildcard(pattern: &str, text: &str) -> bool {
    Pattern::with_wildcards(pattern, Variables::Literal)
        .is_ok_and(|pattern| pattern.matches(text, &Vec::new()))
}

impl Pattern {
    /// Parses text in which `*` and `?` stand for themselves.
    pub(super) fn literal(text: &str, variables: Variables) -> Result<Pattern, PolicyError> {
        Pattern::parse(text, Wildcards::Literal, variables)
    }

    /// Parses text in which `*` stands for any text and `?` for one character.
    pub(super) fn with_wildcards(text: &str, variables: Variables) -> Result<Pattern, PolicyError> {
        Pattern::parse(text, Wildcards::Expanded, variables)
    }

    /// Returns the text before the first wildcard or variable.
    pub(super) fn literal_start(&self) -> &str {
        match self.tokens.first() {
            Some(Token::Text(text)) => text,
            _ => "",
        }
    }

    fn parse(
        mut text: &str,
        wildcards: Wildcards,
        variables: Variables,
    ) -> Result<Pattern, PolicyError> {
        // A policy can have thousands of short patterns, so do not let their vectors grow. Each wildcard is a token,
        // and may be followed by a token of text.
        let wildcard_count = match wildcards {
            Wildcards::Expanded => text.matches(['*', '?']).count(),
            Wildcards::Literal => 0,
        };
        let mut pattern = Pattern {
            tokens: Vec::with_capacity(text.len().min(1 + 2 * wildcard_count)),
        };

        while let Some(first) = text.chars().next() {
            if variables == Variables::Expanded
                && let Some(rest) = text.strip_prefix("${")
            {
                let (name, rest) = rest.split_once('}').ok_or_else(|| {
                    PolicyError::new(format!("the variable in \"{text}\" has no closing brace"))
                })?;
                match name {
                    "*" | "?" | "$" => pattern.push_text(name),
                    _ => pattern.tokens.push(variable(name)?),
                }
                text = rest;
                continue;
            }

            let (character, rest) = text.split_at(first.len_utf8());
            match first {
                '*' if wildcards == Wildcards::Expanded => pattern.tokens.push(Token::Any),
                '?' if wildcards == Wildcards::Expanded => pattern.tokens.push(Token::One),
                _ => pattern.push_text(character),
            }
            text = rest;
        }
        Ok(pattern)
    }

    fn push_text(&mut self, more: &str) {
        match self.tokens.last_mut() {
            Some(Token::Text(text)) => text.push_str(more),
            _ => self.tokens.push(Token::Text(more.to_owned())),
        }
    }

    /// Returns a text that matches; `None` if a variable has no value.
    pub(super) fn example(&self, context: &dyn Context) -> Option<Example> {
        let mut text = String::new();
        let mut start_bytes = None;
        for token in &self.tokens {
            match token {
                Token::Text(literal) => text.push_str(literal),
                Token::Variable(variable) => text.push_str(&variable.value(context)?),
                Token::Any | Token::One => {
                    start_bytes.get_or_insert(text.len());
                    text.push_str(WILDCARD_EXAMPLE);
                }
            }
        }
        Some(Example {
            start_bytes: start_bytes.unwrap_or(text.len()),
            text,
        })
    }

    /// Whether the pattern has a variable whose value is unknown.
    pub(super) fn has_unknown_variable(&self, context: &dyn Context) -> bool {
        let mut tokens = self.tokens.iter();
        tokens
            .any(|token| matches!(token, Token::Variable(variable) if variable.is_unknown(context)))
    }

    /// Whether the pattern matches `text`, or might if all its variables were known.
    pub(super) fn may_match(&self, text: &str, context: &dyn Context) -> bool {
        self.matches(text, context)
            || (text.starts_with(self.literal_start()) && self.has_unknown_variable(context))
    }

    /// Whether the pattern has neither wildcards nor variables.
    pub(super) fn is_fixed(&self) -> bool {
        self.tokens
            .iter()
            .all(|token| matches!(token, Token::Text(_)))
    }

    /// The number of steps that a match can take for each character of the text, beyond a single
    /// comparison.
    pub(super) fn cost(&self) -> usize {
        let mut tokens = self.tokens.iter();
        // Matching never backtracks to the tokens up to the first wildcard.
        if !tokens.any(|token| matches!(token, Token::Any | Token::One)) {
            return 0;
        }
        tokens
            .map(|token| match token {
                Token::Variable(_) => VARIABLE_COST,
                Token::Text(_) | Token::Any | Token::One => 1,
            })
            .sum()
    }

    /// Whether the pattern matches all of `text`. A variable without a value matches nothing.
    pub(super) fn matches(&self, text: &str, context: &dyn Context) -> bool {
        // Only the last `*` is ever extended, so the time is at most the product of both lengths.
        let mut token_index = 0;
        let mut rest = text;
        let mut last_star = None;
        // The values of the variables that were reached so far, by token position. They are cached because backtracking
        // reaches the same variables repeatedly.
        let mut values: SmallVec<(usize, Cow<'_, str>), 2> = SmallVec::new();

        loop {
            let after_token = match self.tokens.get(token_index) {
                None if rest.is_empty() => return true,
                None => None,
                Some(Token::Any) if token_index + 1 == self.tokens.len() => return true,
                Some(Token::Any) => {
                    last_star = Some((token_index, rest));
                    Some(rest)
                }
                Some(Token::One) => skip_first_char(rest),
                Some(Token::Text(literal)) => rest.strip_prefix(literal.as_str()),
                Some(Token::Variable(variable)) => {
                    let index = values.partition_point(|(position, _)| *position < token_index);
                    if index == values.len() {
                        let Some(value) = variable.value(context) else {
                            return false;
                        };
                        values.push((token_index, value));
                    }
                    let (_, value) = &values[index];
                    rest.strip_prefix(&**value)
                }
            };

            if let Some(after_token) = after_token {
                token_index += 1;
                rest = after_token;
                continue;
            }

            // The token does not match. Backtrack: let the last `*` consume one more character, and continue after it.
            let Some((star_index, after_star)) = last_star else {
                return false;
            };
            let Some(after_star) = skip_first_char(after_star) else {
                return false;
            };
            last_star = Some((star_index, after_star));
            token_index = star_index + 1;
            rest = after_star;
        }
    }

    /// Converts a pattern of plain text to lower case, once instead of at each comparison.
    pub(super) fn prepare_ignoring_case(&mut self) {
        if let [Token::Text(text)] = &mut self.tokens[..]
            && text
                .chars()
                .any(|letter| !letter.to_lowercase().eq([letter]))
        {
            *text = text.to_lowercase();
        }
    }

    /// Whether a pattern without wildcards equals `value`, whatever the case of either. The pattern
    /// must have passed [`Pattern::prepare_ignoring_case`].
    pub(super) fn equals_ignoring_case(&self, value: &Caseless<'_>, context: &dyn Context) -> bool {
        if let [Token::Text(text)] = &self.tokens[..] {
            return value.equals(text);
        }

        let mut expanded_pattern = String::new();
        for token in &self.tokens {
            let piece = match token {
                Token::Text(text) => Some(Cow::from(text)),
                Token::Variable(variable) => variable.value(context),
                Token::Any | Token::One => None,
            };
            let Some(piece) = piece else { return false };
            expanded_pattern.push_str(&piece);
        }
        value.equals(&expanded_pattern.to_lowercase())
    }
}

fn skip_first_char(text: &str) -> Option<&str> {
    let mut characters = text.chars();
    characters.next().map(|_| characters.as_str())
}

/// Parses `key` or `key, 'default'`.
fn variable(text: &str) -> Result<Token, PolicyError> {
    let (name, default) = match text.split_once(',') {
        Some((name, default)) => (name, Some(default.trim())),
        None => (text, None),
    };

    let key = Key::parse(name.trim())?;
    if !matches!(
        key,
        Key::Caller(_) | Key::SourceIp | Key::Region | Key::Account
    ) {
        return Err(PolicyError::new(format!(
            "\"{name}\" cannot be a variable: use a key that describes the caller, such as \
             aws:username"
        )));
    }

    let default = match default.map(without_single_quotes) {
        None => None,
        Some(Some(default)) => Some(default.to_owned()),
        Some(None) => {
            return Err(PolicyError::new(format!(
                "the default of the variable \"{name}\" must be in single quotes"
            )));
        }
    };
    Ok(Token::Variable(Box::new(Variable { key, default })))
}

fn without_single_quotes(text: &str) -> Option<&str> {
    text.strip_prefix('\'')?.strip_suffix('\'')
}
