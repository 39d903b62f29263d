//! Parsers of the flag values that several commands take.

use std::time::Duration;

use hamster_node::config::parse_bytes;

/// Parses a duration such as `200ms`, `1h30m` or `14d`. A day has 24 hours.
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    text.parse::<jiff::Span>()
        .and_then(|span| span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()))
        .and_then(Duration::try_from)
        .map_err(|_| "expected a duration with a unit, such as 200ms, 30s, 10m, 12h or 14d")
}

/// Parses a duration of at least a second into milliseconds.
pub fn parse_period_ms(text: &str) -> Result<u64, &'static str> {
    let period = parse_duration(text)?;
    if period < Duration::from_secs(1) {
        return Err("expected a duration of at least 1s");
    }
    u64::try_from(period.as_millis()).map_err(|_| "the duration is too long")
}

/// Parses the window of a bucket's history into seconds; 0 for `off`.
pub fn parse_window(text: &str) -> Result<u64, &'static str> {
    if text == "off" {
        return Ok(0);
    }
    Ok(parse_period_ms(text)? / 1000)
}

/// Formats a window in the syntax that [`parse_window`] accepts.
pub fn window_text(window_s: u64) -> String {
    match window_s {
        0 => "off".to_owned(),
        _ => hamster_node::text::duration(Duration::from_secs(window_s)),
    }
}

/// Parses a time into seconds since 1970: RFC 3339, the time in the name of a view, or a duration and `ago`.
pub fn parse_time(text: &str) -> Result<u64, &'static str> {
    if let Some(age) = text.strip_suffix(" ago") {
        let now_s = engine::io::unix_ms() / 1000;
        return Ok(now_s.saturating_sub(parse_duration(age)?.as_secs()));
    }
    let time = text.parse::<jiff::Timestamp>().ok();
    time.and_then(|time| u64::try_from(time.as_second()).ok()).ok_or(
        "expected a time with its zone, such as 2027-01-02T14:00:00Z or '2027-01-02 15:00+01:00', \
         or a duration such as '90m ago'",
    )
}

/// Returns a parser for a positive size or for `keyword`, which becomes 0, as the admin API expects.
pub fn size_or(keyword: &'static str) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| {
        if text == keyword {
            return Ok(0);
        }
        parse_bytes(text)
    }
}

/// Parses bytes per second. The suffix `/s`, which commands print, is optional.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    parse_bytes(text.strip_suffix("/s").unwrap_or(text))
}

/// Parses a rate, or `default`, which becomes 0, as the admin API expects.
pub fn parse_rate_or_default(text: &str) -> Result<u64, String> {
    if text == "default" {
        return Ok(0);
    }
    parse_rate(text)
}

/// Returns a parser for a positive number or for `keyword`, which becomes 0, as the admin API expects.
pub fn count_or(keyword: &'static str) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match text.parse() {
        Ok(count) if count > 0 => Ok(count),
        _ if text == keyword => Ok(0),
        _ => Err(format!("expected a positive number, or {keyword}")),
    }
}

/// Parses `on` or `off`.
pub fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match text {
        "on" => Ok(true),
        "off" | "default" => Ok(false),
        _ => Err("expected on or off"),
    }
}

/// Parses `on` or `off`, for a setting whose default is on.
pub fn parse_switch_on_by_default(text: &str) -> Result<bool, &'static str> {
    if text == "default" {
        return Ok(true);
    }
    parse_switch(text)
}

/// Parses the name of a bucket.
pub fn parse_bucket(name: &str) -> Result<String, &'static str> {
    let valid = s3::name::BucketName::parse(name).map(|_| name.to_owned());
    valid.map_err(|_| "a bucket name has 3 to 63 lowercase letters, digits, dots and hyphens")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_a_unit_and_is_not_negative() {
        for (text, ms) in [
            ("0s", 0),
            ("200ms", 200),
            ("1h30m", 5_400_000),
            ("14d", 14 * 86_400_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)));
        }
        for text in ["", "5", "-5s", "1mo"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_rate_can_be_given_as_it_is_shown() {
        assert_eq!(parse_rate("20MiB/s"), Ok(20 << 20));
        assert_eq!(parse_rate("20MiB"), Ok(20 << 20));
        assert!(parse_rate("20MiB/m").is_err());
    }

    #[test]
    fn a_period_is_at_least_a_second() {
        assert_eq!(parse_period_ms("1s"), Ok(1000));
        assert!(parse_period_ms("999ms").is_err());
    }
}
