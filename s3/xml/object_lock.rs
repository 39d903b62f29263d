//! Parses and writes the XML documents of Object Lock: `ObjectLockConfiguration`, `Retention` and
//! `LegalHold`.

use raft::state::record::{BucketLock, DefaultRetention, LockMode, Retention};

use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Result};
use crate::http::time::parse_iso8601_ms;
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::request::object_lock::{hold_name, mode_name, mode_named};

/// The longest default retention, in days and in years (AWS, "Configuring S3 Object Lock").
const DAYS_MAX: i64 = 36_500;
const YEARS_MAX: i64 = 100;

/// Parses `ObjectLockConfiguration`.
pub async fn parse_configuration(document: &[u8]) -> S3Result<BucketLock> {
    let root = Element::parse(document, "ObjectLockConfiguration", SETTING_XML_BYTES_MAX).await?;
    root.allow_only(&["ObjectLockEnabled", "Rule"])?;
    let default = root.child("Rule")?.map(parse_rule).transpose()?;
    if root.required("ObjectLockEnabled")?.text()?.trim() != "Enabled" {
        return Err(malformed());
    }
    Ok(BucketLock { default })
}

fn parse_rule(rule: &Element) -> S3Result<DefaultRetention> {
    let default = rule
        .allow_only(&["DefaultRetention"])?
        .required("DefaultRetention")?;
    default.allow_only(&["Mode", "Days", "Years"])?;

    let mode = parse_mode(default)?;
    let days = parse_period(default, "Days", DAYS_MAX)?;
    let years = parse_period(default, "Years", YEARS_MAX)?;
    if days.is_some() == years.is_some() {
        return Err(malformed());
    }

    Ok(DefaultRetention {
        mode: mode.ok_or_else(malformed)?.into(),
        days: days.unwrap_or(0),
        years: years.unwrap_or(0),
    })
}

/// Parses the child `Mode`, if there is one.
fn parse_mode(parent: &Element) -> S3Result<Option<LockMode>> {
    let Some(text) = parent.text_of("Mode")? else {
        return Ok(None);
    };
    let mode = mode_named(text.trim().as_bytes()).ok_or_else(malformed)?;
    Ok(Some(mode))
}

/// Parses the child `unit`, if there is one: a period of at most `max` days or years.
fn parse_period(parent: &Element, unit: &'static str, max: i64) -> S3Result<Option<u32>> {
    let Some(number) = parent.value_of::<i64>(unit)? else {
        return Ok(None);
    };
    let why = match u32::try_from(number) {
        Ok(period) if (1..=max).contains(&number) => return Ok(Some(period)),
        _ if number <= 0 => "Default retention period must be a positive integer value.".to_owned(),
        _ => format!("Default retention period too large: at most {max} {unit}."),
    };
    Err(Code::InvalidArgument.with(why).field("ArgumentName", unit))
}

/// Appends `ObjectLockConfiguration`.
pub fn write_configuration(lock: &BucketLock, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("ObjectLockConfiguration");
    xml.text("ObjectLockEnabled", "Enabled");
    if let Some(default) = &lock.default {
        xml.open("Rule");
        xml.open("DefaultRetention");
        xml.text("Mode", mode_name(default.mode()));
        match default.days {
            0 => xml.number("Years", default.years.into()),
            days => xml.number("Days", days.into()),
        }
        xml.close("DefaultRetention");
        xml.close("Rule");
    }
    xml.close("ObjectLockConfiguration");
}

/// Parses `Retention`; an empty one removes an object's retention.
pub async fn parse_retention(document: &[u8]) -> S3Result<Option<Retention>> {
    let root = Element::parse(document, "Retention", SETTING_XML_BYTES_MAX).await?;
    root.allow_only(&["Mode", "RetainUntilDate"])?;
    match (parse_mode(&root)?, root.text_of("RetainUntilDate")?) {
        (None, None) => Ok(None),
        (Some(mode), Some(date)) => Ok(Some(Retention {
            mode: mode.into(),
            until_ms: parse_iso8601_ms(date.trim().as_bytes()).ok_or_else(malformed)?,
        })),
        (Some(_), None) | (None, Some(_)) => Err(malformed()),
    }
}

/// Appends `Retention`.
pub fn write_retention(retention: &Retention, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("Retention");
    xml.text("Mode", mode_name(retention.mode()));
    xml.time("RetainUntilDate", retention.until_ms);
    xml.close("Retention");
}

/// Parses `LegalHold`: whether it is on.
pub async fn parse_legal_hold(document: &[u8]) -> S3Result<bool> {
    let root = Element::parse(document, "LegalHold", SETTING_XML_BYTES_MAX).await?;
    match root
        .allow_only(&["Status"])?
        .required("Status")?
        .text()?
        .trim()
    {
        "ON" => Ok(true),
        "OFF" => Ok(false),
        _ => Err(malformed()),
    }
}

/// Appends `LegalHold`.
pub fn write_legal_hold(on: bool, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("LegalHold");
    xml.text("Status", hold_name(on));
    xml.close("LegalHold");
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut out = Vec::new();
        write(&mut out);
        out
    }

    #[test]
    fn what_is_written_is_read_back() {
        for (days, years) in [(1, 0), (36_500, 0), (0, 1), (0, 100)] {
            let default = Some(DefaultRetention {
                mode: LockMode::Compliance.into(),
                days,
                years,
            });
            let lock = BucketLock { default };
            let document = written(|out| write_configuration(&lock, out));
            assert_eq!(block_on(parse_configuration(&document)), Ok(lock));
        }
        let retention = Retention {
            mode: LockMode::Governance.into(),
            until_ms: 5_364_662_400_123,
        };
        let document = written(|out| write_retention(&retention, out));
        assert_eq!(block_on(parse_retention(&document)), Ok(Some(retention)));
        assert_eq!(block_on(parse_retention(b"<Retention/>")), Ok(None));
        for on in [true, false] {
            let document = written(|out| write_legal_hold(on, out));
            assert_eq!(block_on(parse_legal_hold(&document)), Ok(on));
        }
    }

    #[test]
    fn a_rule_needs_a_mode_and_one_period() {
        let refused = |rule: &str| {
            let document = format!(
                "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                 {rule}</DefaultRetention></Rule></ObjectLockConfiguration>"
            );
            block_on(parse_configuration(document.as_bytes()))
                .unwrap_err()
                .code()
        };
        let mode = "<Mode>GOVERNANCE</Mode>";
        assert_eq!(refused(mode), Code::MalformedXML);
        assert_eq!(refused("<Days>1</Days>"), Code::MalformedXML);
        assert_eq!(
            refused(&format!("{mode}<Days>1</Days><Years>1</Years>")),
            Code::MalformedXML
        );
        assert_eq!(
            refused("<Mode>governance</Mode><Days>1</Days>"),
            Code::MalformedXML
        );
        for length in [
            "<Days>0</Days>",
            "<Days>36501</Days>",
            "<Years>-1</Years>",
            "<Years>101</Years>",
        ] {
            assert_eq!(
                refused(&format!("{mode}{length}")),
                Code::InvalidArgument,
                "{length}"
            );
        }
        assert_eq!(
            refused(&format!("{mode}<Days>x</Days>")),
            Code::MalformedXML
        );
    }

    #[test]
    fn half_a_retention_is_malformed() {
        for document in [
            "<Retention><Mode>GOVERNANCE</Mode></Retention>",
            "<Retention><RetainUntilDate>2030-01-01T00:00:00Z</RetainUntilDate></Retention>",
            "<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>tomorrow</RetainUntilDate></Retention>",
        ] {
            assert_eq!(
                block_on(parse_retention(document.as_bytes()))
                    .unwrap_err()
                    .code(),
                Code::MalformedXML
            );
        }
        assert_eq!(
            block_on(parse_legal_hold(b"<LegalHold/>"))
                .unwrap_err()
                .code(),
            Code::MalformedXML
        );
    }
}
