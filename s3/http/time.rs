//! Formats and parses the dates of HTTP and S3: RFC 9110's IMF-fixdate (and the two obsolete formats, for parsing
//! only), ISO 8601 with milliseconds, and the basic format of `x-amz-date`.
//!
//! Only the calendar arithmetic comes from jiff. Its formatters would be slower, which matters because one page of a
//! listing prints 1,000 dates. Its parsers accept different spellings from those of S3, and reject the last day of the
//! year 9999.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use super::head::parse_decimal;

const DAYS: [&[u8; 3]; 7] = [b"Mon", b"Tue", b"Wed", b"Thu", b"Fri", b"Sat", b"Sun"];
const MONTHS: [&[u8; 3]; 12] = [
    b"Jan", b"Feb", b"Mar", b"Apr", b"May", b"Jun", b"Jul", b"Aug", b"Sep", b"Oct", b"Nov", b"Dec",
];

/// The latest second that can be printed: the end of the year 9999. Later times print as this one.
pub const LAST_SECOND: u64 = 253_402_300_799;

/// Converts seconds since 1970 to a date and time in UTC.
#[inline]
fn civil(unix_s: u64) -> DateTime {
    // The range of `Timestamp` ends `Offset::MAX` before the end of the year 9999. So subtract that offset here, and
    // let the conversion add it again.
    let earlier_s = unix_s.min(LAST_SECOND).cast_signed() - i64::from(Offset::MAX.seconds());
    let earlier = Timestamp::from_second(earlier_s).unwrap_or(Timestamp::MAX);
    Offset::MAX.to_datetime(earlier)
}

/// Converts a date and time to seconds since 1970; `None` if a field is out of range or the year is
/// before 1970.
fn unix(year: u32, month: u32, day: u32, (hour, minute, second): (u32, u32, u32)) -> Option<u64> {
    const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
    // A leap second counts as the second before it.
    let second = if second == 60 { 59 } else { second };
    let time = DateTime::new(
        year.try_into().ok()?,
        month.try_into().ok()?,
        day.try_into().ok()?,
        hour.try_into().ok()?,
        minute.try_into().ok()?,
        second.try_into().ok()?,
        0,
    );
    u64::try_from(time.ok()?.duration_since(EPOCH).as_secs()).ok()
}

/// Writes the last digits of a number into `field`, with leading zeros.
#[inline]
fn write_digits(field: &mut [u8], number: impl Into<i16>) {
    let mut number = number.into().cast_unsigned();
    for digit in field.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

/// `Wed, 21 Oct 2015 07:28:00 GMT` (RFC 9110, 5.6.7).
pub fn http_date(unix_s: u64) -> [u8; 29] {
    let time = civil(unix_s);
    let mut out = *b"Thu, 01 Jan 1970 00:00:00 GMT";
    out[..3].copy_from_slice(DAYS[time.weekday().to_monday_zero_offset() as usize]);
    write_digits(&mut out[5..7], time.day());
    out[8..11].copy_from_slice(MONTHS[time.month() as usize - 1]);
    write_digits(&mut out[12..16], time.year());
    write_digits(&mut out[17..19], time.hour());
    write_digits(&mut out[20..22], time.minute());
    write_digits(&mut out[23..25], time.second());
    out
}

/// The same as [`http_date`], as a `String`.
pub fn http_date_string(unix_s: u64) -> String {
    http_date(unix_s).iter().map(|b| *b as char).collect()
}

/// `2015-10-21T07:28:00.123Z`, the format of S3's XML.
pub fn iso8601_ms(unix_ms: u64) -> [u8; 24] {
    let time = civil(unix_ms / 1000);
    let mut out = *b"1970-01-01T00:00:00.000Z";
    write_digits(&mut out[..4], time.year());
    write_digits(&mut out[5..7], time.month());
    write_digits(&mut out[8..10], time.day());
    write_digits(&mut out[11..13], time.hour());
    write_digits(&mut out[14..16], time.minute());
    write_digits(&mut out[17..19], time.second());
    write_digits(&mut out[20..23], (unix_ms % 1000) as i16);
    out
}

/// `20151021T072800Z`, the format of `x-amz-date`; its first eight bytes are the day of a
/// credential scope.
pub fn amz_date(unix_s: u64) -> [u8; 16] {
    let time = civil(unix_s);
    let mut out = *b"19700101T000000Z";
    write_digits(&mut out[..4], time.year());
    write_digits(&mut out[4..6], time.month());
    write_digits(&mut out[6..8], time.day());
    write_digits(&mut out[9..11], time.hour());
    write_digits(&mut out[11..13], time.minute());
    write_digits(&mut out[13..15], time.second());
    out
}

/// The same as [`iso8601_ms`], as a `String`.
pub fn iso8601_string(unix_ms: u64) -> String {
    iso8601_ms(unix_ms).iter().map(|b| *b as char).collect()
}

/// Formats a second as `2013-05-24T00:00:00Z`.
pub fn iso8601_seconds(unix_s: u64) -> String {
    iso8601_string(unix_s.min(LAST_SECOND) * 1000).replace(".000Z", "Z")
}

/// Parses one to four decimal digits.
fn number(text: &[u8]) -> Option<u32> {
    if text.len() > 4 {
        return None;
    }
    u32::try_from(parse_decimal(text)?).ok()
}

fn parse_time_of_day(text: &[u8]) -> Option<(u32, u32, u32)> {
    match text {
        [a, b, b':', c, d, b':', e, f] => {
            Some((number(&[*a, *b])?, number(&[*c, *d])?, number(&[*e, *f])?))
        }
        _ => None,
    }
}

fn month(text: &[u8]) -> Option<u32> {
    MONTHS
        .iter()
        .position(|m| m.eq_ignore_ascii_case(text))
        .map(|index| index as u32 + 1)
}

/// Parses `x-amz-date`; `None` unless it is exactly `YYYYMMDDTHHMMSSZ`.
pub fn parse_amz_date(text: &[u8]) -> Option<u64> {
    if text.len() != 16 || text[8] != b'T' || text[15] != b'Z' {
        return None;
    }
    let time = (
        number(&text[9..11])?,
        number(&text[11..13])?,
        number(&text[13..15])?,
    );
    unix(
        number(&text[..4])?,
        number(&text[4..6])?,
        number(&text[6..8])?,
        time,
    )
}

/// Parses an HTTP date in any of the three formats of RFC 9110, 5.6.7. The zone may also be `UTC`, `Z`, `+0000` or
/// `-0000`. botocore writes and signs `-0000`, which means UTC with an unknown local zone (RFC 5322, 3.3).
pub fn parse_http_date(text: &[u8]) -> Option<u64> {
    let mut words: smallvec::SmallVec<&[u8], 8> = smallvec::SmallVec::new();
    for word in text.split(|b| *b == b' ').filter(|word| !word.is_empty()) {
        if words.len() == 6 {
            return None;
        }
        words.push(word);
    }

    let (year, month_name, day, time) = match *words.as_slice() {
        // IMF-fixdate: Sun, 06 Nov 1994 08:49:37 GMT
        [_, day, month, year, time, zone] if is_utc(zone) && year.len() == 4 => {
            (number(year)?, month, day, time)
        }
        // RFC 850: Sunday, 06-Nov-94 08:49:37 GMT
        [_, date, time, zone] if is_utc(zone) => {
            let mut fields = date.split(|b| *b == b'-');
            let day = fields.next()?;
            let month = fields.next()?;
            let year = match number(fields.next()?)? {
                year @ 0..70 => year + 2000,
                year @ 70..100 => year + 1900,
                year => year,
            };
            (year, month, day, time)
        }
        // asctime: Sun Nov  6 08:49:37 1994
        [_, month, day, time, year] if year.len() == 4 => (number(year)?, month, day, time),
        _ => return None,
    };

    unix(
        year,
        month(month_name)?,
        number(day)?,
        parse_time_of_day(time)?,
    )
}

fn is_utc(zone: &[u8]) -> bool {
    matches!(zone, b"GMT" | b"UTC" | b"+0000" | b"-0000" | b"Z")
}

/// Parses ISO 8601 in its extended format, with a zone and an optional fraction, into milliseconds
/// since 1970.
pub fn parse_iso8601_ms(text: &[u8]) -> Option<u64> {
    if text.len() < 20 || text[4] != b'-' || text[7] != b'-' || text[10] != b'T' {
        return None;
    }

    let unix_s = unix(
        number(&text[..4])?,
        number(&text[5..7])?,
        number(&text[8..10])?,
        parse_time_of_day(&text[11..19])?,
    )?;

    let rest = &text[19..];
    let zone_start = rest.iter().position(|byte| b"Z+-".contains(byte))?;
    let (fraction, zone) = rest.split_at(zone_start);
    let unix_s = unix_s
        .checked_add_signed(-zone_offset_s(zone)?)
        .filter(|unix_s| *unix_s <= LAST_SECOND)?;
    Some(unix_s * 1000 + fraction_ms(fraction)?)
}

/// Parses the fraction of a second into whole milliseconds. It is empty, or a dot and one to nine
/// digits.
fn fraction_ms(fraction: &[u8]) -> Option<u64> {
    match fraction {
        [] => Some(0),
        [b'.', digits @ ..] if digits.len() <= 9 => {
            Some(parse_decimal(digits)? * 1000 / 10u64.pow(digits.len() as u32))
        }
        _ => None,
    }
}

/// Parses `Z`, `±hh:mm`, `±hhmm` or `±hh` into seconds ahead of UTC.
fn zone_offset_s(zone: &[u8]) -> Option<i64> {
    let (sign, rest) = match zone {
        b"Z" => return Some(0),
        [b'+', rest @ ..] => (1, rest),
        [b'-', rest @ ..] => (-1, rest),
        _ => return None,
    };
    let (hours, minutes) = match *rest {
        [a, b, b':', c, d] | [a, b, c, d] => (number(&[a, b])?, number(&[c, d])?),
        [a, b] => (number(&[a, b])?, 0),
        _ => return None,
    };
    (hours < 24 && minutes < 60).then(|| sign * i64::from(hours * 3_600 + minutes * 60))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn known_dates_print_and_parse() {
        let unix_s = 784_111_777;
        assert_eq!(&http_date(unix_s), b"Sun, 06 Nov 1994 08:49:37 GMT");
        for form in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
        ] {
            assert_eq!(parse_http_date(form.as_bytes()), Some(unix_s), "{form}");
        }
        for zone in ["UTC", "Z", "+0000", "-0000"] {
            let text = format!("Sun, 06 Nov 1994 08:49:37 {zone}");
            assert_eq!(parse_http_date(text.as_bytes()), Some(unix_s), "{text}");
        }
        assert_eq!(&iso8601_ms(unix_s * 1000 + 7), b"1994-11-06T08:49:37.007Z");
        assert_eq!(&amz_date(1_369_353_600), b"20130524T000000Z");
        assert_eq!(&http_date(951_782_400), b"Tue, 29 Feb 2000 00:00:00 GMT");
        assert_eq!(&http_date(0), b"Thu, 01 Jan 1970 00:00:00 GMT");
        assert_eq!(&http_date(u64::MAX), b"Fri, 31 Dec 9999 23:59:59 GMT");
    }

    #[test]
    fn invalid_dates_are_refused() {
        for text in [
            "",
            "x",
            "20130524T000000",
            "20130532T000000Z",
            "2013052xT000000Z",
            "20130230T000000Z",
        ] {
            assert_eq!(parse_amz_date(text.as_bytes()), None, "{text}");
        }
        for text in [
            "Sun, 06 Nov 1994 08:49:37 PST",
            "1994",
            "Sun, 06 Nov 1994 25:49:37 GMT",
            "a b c d e f g h i",
        ] {
            assert_eq!(parse_http_date(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_iso8601_ms(b"2015-10-21T07:28:00.Z"), None);
        for zone in [
            "", ".5", "+", "+1", "+24:00", "+01:60", "+01:00Z", "Z+01:00",
        ] {
            assert_eq!(
                parse_iso8601_ms(format!("2015-10-21T07:28:00{zone}").as_bytes()),
                None,
                "{zone}"
            );
        }
        assert_eq!(parse_iso8601_ms(b"1970-01-01T00:00:00+01:00"), None);
        assert_eq!(parse_iso8601_ms(b"9999-12-31T23:59:59-01:00"), None);
    }

    #[test]
    fn a_retention_in_years_ends_on_the_same_calendar_day() {
        for day in 0..60_000 {
            let start = civil(day * 86_400);
            for years in [1, 4, 7, 100] {
                let on = |month, day| unix(start.year() as u32 + years, month, day, (0, 0, 0));
                let end_s = on(start.month() as u32, start.day() as u32)
                    .or(on(3, 1))
                    .unwrap();
                let retention = raft::state::record::DefaultRetention {
                    years,
                    ..Default::default()
                };
                assert_eq!(
                    retention.until_ms(day * 86_400_000 + 5),
                    end_s * 1000 + 5,
                    "day {day}"
                );
            }
        }
    }

    proptest! {
        #[test]
        fn every_second_survives_a_round_trip(unix_s in 0..=LAST_SECOND, ms in 0u64..1000) {
            prop_assert_eq!(parse_http_date(&http_date(unix_s)), Some(unix_s));
            prop_assert_eq!(parse_amz_date(&amz_date(unix_s)), Some(unix_s));
            prop_assert_eq!(parse_iso8601_ms(&iso8601_ms(unix_s * 1000 + ms)), Some(unix_s * 1000 + ms));
        }

        #[test]
        fn no_bytes_make_a_parser_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            parse_http_date(&bytes);
            parse_amz_date(&bytes);
            parse_iso8601_ms(&bytes);
        }
    }
}
