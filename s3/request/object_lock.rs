//! Parses and writes the Object Lock headers: retention and legal hold (AWS, "PutObject",
//! "GetObject").

use raft::state::record::{LockMode, ObjectLock, Retention};

use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::http::response::ResponseHead;
use crate::http::time::{iso8601_string, parse_iso8601_ms};

const MODE: &str = "x-amz-object-lock-mode";
const UNTIL: &str = "x-amz-object-lock-retain-until-date";
const LEGAL_HOLD: &str = "x-amz-object-lock-legal-hold";
/// The header by which a sender bypasses retentions in governance mode.
pub const BYPASS: &str = "x-amz-bypass-governance-retention";

/// Whether the sender wants to bypass retentions in governance mode, which needs a permission of
/// its own.
pub fn asks_to_bypass(head: &RequestHead) -> bool {
    head.header(BYPASS)
        .is_some_and(|value| value.eq_ignore_ascii_case(b"true"))
}

/// A mode's name in S3.
pub fn mode_name(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Governance => "GOVERNANCE",
        LockMode::Compliance => "COMPLIANCE",
    }
}

/// Parses a mode's S3 name.
pub fn mode_named(name: &[u8]) -> Option<LockMode> {
    [LockMode::Governance, LockMode::Compliance]
        .into_iter()
        .find(|mode| mode_name(*mode).as_bytes() == name)
}

/// `ON` for a legal hold, or `OFF`.
pub fn hold_name(on: bool) -> &'static str {
    if on { "ON" } else { "OFF" }
}

/// Returns the error for using Object Lock on a bucket that does not have it enabled.
pub fn not_enabled() -> S3Error {
    Code::InvalidRequest.with("Bucket is missing Object Lock Configuration")
}

/// Rejects a retain-until date that is not in the future. `argument` is the header or element that has the date.
pub fn check_until(argument: &str, until_ms: u64, now_ms: u64) -> Result<(), S3Error> {
    if until_ms > now_ms {
        return Ok(());
    }
    Err(invalid(
        "The retain until date must be in the future!",
        argument,
    ))
}

/// Parses the retention and legal hold that a request sets on a new object.
pub fn from_head(head: &RequestHead, now_ms: u64) -> Result<Option<ObjectLock>, S3Error> {
    let retention = match (head.header(MODE), head.header(UNTIL)) {
        (None, None) => None,
        (Some(mode), Some(until)) => {
            let mode =
                mode_named(mode).ok_or_else(|| invalid("Unknown wormMode directive.", MODE))?;
            let until_ms = parse_iso8601_ms(until).ok_or_else(|| {
                invalid(
                    "The retain until date must be provided in ISO 8601 format",
                    UNTIL,
                )
            })?;
            check_until(UNTIL, until_ms, now_ms)?;
            Some(Retention {
                mode: mode.into(),
                until_ms,
            })
        }
        (mode, _) => {
            let missing = if mode.is_some() { UNTIL } else { MODE };
            return Err(invalid(
                &format!("{UNTIL} and {MODE} must both be supplied"),
                missing,
            ));
        }
    };

    let legal_hold = match head.header(LEGAL_HOLD) {
        None => None,
        Some(b"ON") => Some(true),
        Some(b"OFF") => Some(false),
        Some(_) => {
            return Err(invalid(
                "Legal Hold must be either of 'ON' or 'OFF'",
                LEGAL_HOLD,
            ));
        }
    };

    let lock = ObjectLock {
        retention,
        legal_hold,
    };
    Ok((lock != ObjectLock::default()).then_some(lock))
}

fn invalid(message: &str, header: &str) -> S3Error {
    Code::InvalidArgument
        .with(message)
        .field("ArgumentName", header)
}

/// Writes the headers that describe an object's lock.
pub fn write_headers(lock: &ObjectLock, response: &mut ResponseHead<'_>) {
    if let Some(retention) = &lock.retention {
        response
            .header(MODE, mode_name(retention.mode()))
            .header(UNTIL, iso8601_string(retention.until_ms));
    }
    if let Some(on) = lock.legal_hold {
        response.header(LEGAL_HOLD, hold_name(on));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(headers: &str) -> Result<Option<ObjectLock>, Code> {
        let mut head = RequestHead::new();
        head.parse(format!("PUT /b/k HTTP/1.1\r\nHost: h\r\n{headers}\r\n").as_bytes())
            .unwrap()
            .unwrap();
        from_head(&head, 1_000_000).map_err(|error| error.code())
    }

    #[test]
    fn a_retention_needs_a_mode_and_a_future_date() {
        let until = |text: &str| format!("{UNTIL}: {text}\r\n");
        let mode = |text: &str| format!("{MODE}: {text}\r\n");
        let retention = Some(Retention {
            mode: LockMode::Compliance.into(),
            until_ms: 2_000_500,
        });
        let given = mode("COMPLIANCE") + &until("1970-01-01T00:33:20.5Z");
        assert_eq!(
            lock(&given),
            Ok(Some(ObjectLock {
                retention,
                legal_hold: None
            }))
        );
        assert_eq!(lock(""), Ok(None));
        for refused in [
            mode("COMPLIANCE"),
            until("2100-01-01T00:00:00Z"),
            mode("compliance") + &until("2100-01-01T00:00:00Z"),
            mode("GOVERNANCE") + &until("2100-01-01"),
            mode("GOVERNANCE") + &until("1970-01-01T00:16:40Z"),
        ] {
            assert_eq!(lock(&refused), Err(Code::InvalidArgument), "{refused}");
        }
    }

    #[test]
    fn a_legal_hold_is_on_or_off() {
        let hold = |text: &str| lock(&format!("{LEGAL_HOLD}: {text}\r\n"));
        assert_eq!(
            hold("ON"),
            Ok(Some(ObjectLock {
                retention: None,
                legal_hold: Some(true)
            }))
        );
        assert_eq!(
            hold("OFF"),
            Ok(Some(ObjectLock {
                retention: None,
                legal_hold: Some(false)
            }))
        );
        assert_eq!(hold("on"), Err(Code::InvalidArgument));
    }
}
