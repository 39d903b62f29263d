//! Formats sizes, durations, counts and names for operators.

use std::fmt::Display;
use std::time::Duration;

/// The maximum length of an error that is stored, in characters.
const ERROR_CHARS_MAX: usize = 400;

/// Returns an error's text in the form in which it is stored and shown. The text may come from another server, so it is
/// truncated and its control characters are replaced.
pub fn storable(error: &str) -> String {
    let printable = |letter: char| if letter.is_control() { ' ' } else { letter };
    error.chars().take(ERROR_CHARS_MAX).map(printable).collect()
}

/// Formats a number of bytes with a binary unit.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = count as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }

    if unit == 0 {
        format!("{count} B")
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

/// Formats a duration with its two largest units, such as `1h 5m`.
pub fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    let parts = [
        (seconds / 86_400, 'd'),
        (seconds / 3600 % 24, 'h'),
        (seconds / 60 % 60, 'm'),
        (seconds % 60, 's'),
    ];

    let largest = parts
        .iter()
        .skip_while(|(count, _)| *count == 0)
        .take(2)
        .filter(|(count, _)| *count > 0);
    let words: Vec<String> = largest
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();

    if words.is_empty() {
        "0s".to_owned()
    } else {
        words.join(" ")
    }
}

/// Formats a count with a noun whose plural ends in `s`.
pub fn counted(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Describes the change of a value, such as "set the topic to events (was test)"; `None` if it stays the same.
pub fn change<T: PartialEq + Display>(
    subject: &str,
    old: Option<T>,
    new: Option<T>,
) -> Option<String> {
    match (old, new) {
        (None, Some(new)) => Some(format!("set {subject} to {new}")),
        (Some(old), None) => Some(format!("remove {subject} (was {old})")),
        (Some(old), Some(new)) if old != new => Some(format!("set {subject} to {new} (was {old})")),
        _ => None,
    }
}

/// Joins words as a sentence does: "a, b and c".
pub fn listed(words: &[String]) -> String {
    match words {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => words.concat(),
    }
}

/// Puts a user's text in double quotes, escaped so that it cannot end the quotes or the line, or
/// control a terminal.
pub fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        if character == '\'' {
            quoted.push(character);
        } else {
            quoted.extend(character.escape_debug());
        }
    }
    quoted.push('"');
    quoted
}

/// Writes a text as one word of a shell command, in single quotes if it needs them.
pub fn shell_word(text: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+:@,".contains(letter);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Returns the seconds that `bytes` take at a rate; `None` if nothing is left or nothing moves.
pub fn eta_seconds(bytes: u64, bytes_per_second: f64) -> Option<u64> {
    (bytes > 0 && bytes_per_second > 0.0).then(|| (bytes as f64 / bytes_per_second).ceil() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_cannot_leave_its_quotes_or_its_line() {
        assert_eq!(quoted("it's \"é\"\n\x1b"), r#""it's \"é\"\n\u{1b}""#);
    }

    #[test]
    fn a_duration_shows_its_two_largest_units() {
        let text = [0, 59, 600, 3661, 86_460, 14 * 86_400]
            .map(|seconds| duration(Duration::from_secs(seconds)));
        assert_eq!(text, ["0s", "59s", "10m", "1h 1m", "1d", "14d"]);
    }
}
