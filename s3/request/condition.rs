//! Evaluates conditional requests: If-Match, If-None-Match, If-Modified-Since, If-Unmodified-Since,
//! their `x-amz-copy-source-` counterparts, and If-Range. Precedence follows RFC 9110, 13.2.2, as
//! at AWS.
//!
//! Entity tags take precedence over dates: with If-Match, If-Unmodified-Since is ignored; with
//! If-None-Match, If-Modified-Since is ignored.

use crate::error::{Code, S3Error};
use crate::http::head::RequestHead;
use crate::http::time;

/// The maximum number of entity tags in one condition.
pub const TAGS_MAX: usize = 100;
/// The maximum size of the list of one condition, in bytes. It fits [`TAGS_MAX`] of Hamster's ETags.
pub const LIST_BYTES_MAX: usize = 4 << 10;

const LIST_HEADERS: [&str; 4] = [
    "if-match",
    "if-none-match",
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-none-match",
];

/// Checks the sizes of a request's lists of entity tags, before anything parses them. A parsed list
/// is kept while the request waits, and travels through the Raft log, so it must be small enough to
/// need no memory from the budget.
///
/// # Errors
/// Returns InvalidArgument if a list exceeds [`TAGS_MAX`] or [`LIST_BYTES_MAX`].
pub fn check_list_sizes(head: &RequestHead) -> Result<(), S3Error> {
    for name in LIST_HEADERS {
        if head.header(name).is_none() {
            continue;
        }

        let bytes: usize = head.header_all(name).map(<[u8]>::len).sum();
        let mut tags = head
            .header_all(name)
            .flat_map(|line| line.split(|byte| *byte == b','));
        if bytes > LIST_BYTES_MAX || tags.nth(TAGS_MAX).is_some() {
            return Err(Code::InvalidArgument
                .with(format!(
                    "The header {name} may list at most {TAGS_MAX} ETags and must not exceed \
                     {LIST_BYTES_MAX} bytes."
                ))
                .field("ArgumentName", name));
        }
    }
    Ok(())
}

/// Whether a header line lists no entity tags.
pub fn is_empty_list(line: &[u8]) -> bool {
    String::from_utf8_lossy(line)
        .split(',')
        .all(|tag| opaque_tag(tag, Comparison::Weak).is_empty())
}

/// The conditions of one request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Conditions {
    if_match: Option<EntityTags>,
    if_none_match: Option<EntityTags>,
    if_modified_since: Option<u64>,
    if_unmodified_since: Option<u64>,
}

/// One of the four conditions of a read.
#[derive(Clone, Copy)]
enum Condition {
    Match,
    UnmodifiedSince,
    NoneMatch,
    ModifiedSince,
}

/// The entity tags (ETags) listed in a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
enum EntityTags {
    Any,
    List(Vec<String>),
}

impl EntityTags {
    /// Reads a header, whose list may span several lines (RFC 9110, 5.3). S3's tags contain no
    /// commas, and S3 accepts them with or without quotes.
    fn read(head: &RequestHead, name: &str, comparison: Comparison) -> Option<EntityTags> {
        let list = head.header_list(name)?;
        if list.trim() == "*" {
            return Some(EntityTags::Any);
        }

        let tags = list.split(',').map(|tag| opaque_tag(tag, comparison));
        // Treat a quoted or repeated `*` as the wildcard. As an ordinary tag it would match nothing, and If-None-Match
        // would then protect nothing.
        if comparison == Comparison::Weak && tags.clone().any(|tag| tag == "*") {
            return Some(EntityTags::Any);
        }
        Some(EntityTags::List(tags.map(str::to_owned).collect()))
    }

    fn matches(&self, etag: &str) -> bool {
        match self {
            EntityTags::Any => true,
            EntityTags::List(tags) => tags.iter().any(|tag| tag == etag),
        }
    }

    /// Returns the listed tags; empty for `*`.
    fn list(&self) -> &[String] {
        match self {
            EntityTags::Any => &[],
            EntityTags::List(tags) => tags,
        }
    }
}

/// How tags are compared (RFC 9110, 8.8.3.2).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// A weak tag matches nothing.
    Strong,
    /// Weak and strong tags match alike.
    Weak,
}

/// Returns the part of a listed tag that is compared with an ETag.
fn opaque_tag(listed: &str, comparison: Comparison) -> &str {
    let tag = listed.trim();
    match comparison {
        Comparison::Weak => tag.strip_prefix("W/").unwrap_or(tag).trim_matches('"'),
        // A weak tag keeps its prefix, so it equals no ETag of an object.
        Comparison::Strong => tag.trim_matches('"'),
    }
}

/// Returns whether to honour the request's range: true if If-Range is absent, or matches the
/// object's current ETag (`etag`, without quotes) or its modification time to the second (RFC 9110,
/// 13.1.5). Weak tags and malformed values never match: the client then gets the whole object.
pub fn if_range_holds(head: &RequestHead, etag: &str, modified_ms: u64) -> bool {
    let mut lines = head.header_all("if-range");
    let Some(validator) = lines.next() else {
        return true;
    };
    if lines.next().is_some() {
        return false;
    }
    match validator {
        [b'"', tag @ .., b'"'] => tag == etag.as_bytes(),
        date => time::parse_http_date(date) == Some(modified_ms / 1000),
    }
}

fn precondition_failed(condition: &'static str) -> S3Error {
    Code::PreconditionFailed.field("Condition", condition)
}

impl Conditions {
    /// The conditions on the object that a request reads or writes.
    pub fn from_head(head: &RequestHead) -> Conditions {
        Conditions::from_headers(
            head,
            [
                "if-match",
                "if-none-match",
                "if-modified-since",
                "if-unmodified-since",
            ],
        )
    }

    /// The conditions on the source of a copy.
    pub fn from_copy_source(head: &RequestHead) -> Conditions {
        Conditions::from_headers(
            head,
            [
                "x-amz-copy-source-if-match",
                "x-amz-copy-source-if-none-match",
                "x-amz-copy-source-if-modified-since",
                "x-amz-copy-source-if-unmodified-since",
            ],
        )
    }

    fn from_headers(
        head: &RequestHead,
        [matches, none_match, modified, unmodified]: [&str; 4],
    ) -> Conditions {
        // An invalid date is ignored (RFC 9110, 13.1.3).
        Conditions {
            if_match: EntityTags::read(head, matches, Comparison::Strong),
            if_none_match: EntityTags::read(head, none_match, Comparison::Weak),
            if_modified_since: head.header(modified).and_then(time::parse_http_date),
            if_unmodified_since: head.header(unmodified).and_then(time::parse_http_date),
        }
    }

    /// Drops an If-Modified-Since that lies in the future, as AWS does (RFC 2616, 14.25). A date that is less than a
    /// minute ahead is kept, because it may be a Last-Modified from another node's clock.
    pub fn without_future_date(mut self, now_ms: u64) -> Conditions {
        self.if_modified_since
            .take_if(|since| *since > now_ms / 1000 + 60);
        self
    }

    /// Checks a GET or HEAD of an object with this ETag (without quotes) and modification time. Returns NotModified or
    /// PreconditionFailed if a condition does not hold.
    pub fn check_read(&self, etag: &str, modified_ms: u64) -> Result<(), S3Error> {
        match self.first_failure(etag, modified_ms / 1000) {
            None => Ok(()),
            Some(Condition::Match) => Err(precondition_failed("If-Match")),
            Some(Condition::UnmodifiedSince) => Err(precondition_failed("If-Unmodified-Since")),
            Some(Condition::NoneMatch | Condition::ModifiedSince) => Err(Code::NotModified.into()),
        }
    }

    /// Checks the source of a copy. Any failed condition gives PreconditionFailed, never
    /// NotModified.
    pub fn check_copy_source(&self, etag: &str, modified_ms: u64) -> Result<(), S3Error> {
        let header = match self.first_failure(etag, modified_ms / 1000) {
            None => return Ok(()),
            Some(Condition::Match) => "x-amz-copy-source-If-Match",
            Some(Condition::UnmodifiedSince) => "x-amz-copy-source-If-Unmodified-Since",
            Some(Condition::NoneMatch) => "x-amz-copy-source-If-None-Match",
            Some(Condition::ModifiedSince) => "x-amz-copy-source-If-Modified-Since",
        };
        Err(precondition_failed(header))
    }

    /// Returns the first of the four conditions that does not hold.
    fn first_failure(&self, etag: &str, modified_s: u64) -> Option<Condition> {
        match (&self.if_match, self.if_unmodified_since) {
            (Some(tags), _) if !tags.matches(etag) => return Some(Condition::Match),
            (None, Some(since)) if modified_s > since => return Some(Condition::UnmodifiedSince),
            _ => {}
        }

        match (&self.if_none_match, self.if_modified_since) {
            (Some(tags), _) if tags.matches(etag) => Some(Condition::NoneMatch),
            (None, Some(since)) if modified_s <= since => Some(Condition::ModifiedSince),
            _ => None,
        }
    }

    /// Checks a write (PutObject, CompleteMultipartUpload, the destination of CopyObject, DeleteObject). `current` is
    /// the ETag of the current version, `None` if there is no object. Dates do not apply.
    pub fn check_write(&self, current: Option<&str>) -> Result<(), S3Error> {
        match (&self.if_match, &self.if_none_match, current) {
            (_, Some(tags), Some(etag)) if tags.matches(etag) => {
                Err(precondition_failed("If-None-Match"))
            }
            (Some(_), _, None) => Err(Code::NoSuchKey.into()),
            (Some(tags), _, Some(etag)) if !tags.matches(etag) => {
                Err(precondition_failed("If-Match"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the name of the condition that made the state machine reject a write at its commit; `None` if the
    /// request has no condition.
    ///
    /// The state machine does not report which condition failed. If the request has both, If-Match is reported when
    /// every object that meets If-Match also meets If-None-Match. Otherwise If-None-Match takes precedence, as in
    /// [`Conditions::check_write`].
    pub fn refused_at_commit(&self) -> Option<&'static str> {
        match (&self.if_match, &self.if_none_match) {
            (None, None) => None,
            (Some(_), None) => Some("If-Match"),
            (Some(EntityTags::List(required)), Some(forbidden))
                if !required.iter().any(|tag| forbidden.matches(tag)) =>
            {
                Some("If-Match")
            }
            (_, Some(_)) => Some("If-None-Match"),
        }
    }

    /// Returns the ETags in If-Match, one of which the current object must have. `*` gives an empty list: any object
    /// matches.
    pub fn required_tags(&self) -> Option<&[String]> {
        self.if_match.as_ref().map(EntityTags::list)
    }

    /// Returns the ETags in If-None-Match, which the current object must not have. `*` gives an empty list: the object
    /// must not exist.
    pub fn forbidden_tags(&self) -> Option<&[String]> {
        self.if_none_match.as_ref().map(EntityTags::list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::head;

    const DAY: u64 = 784_111_777;
    const THEN: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    const BEFORE: &str = "Sun, 06 Nov 1994 08:49:36 GMT";

    fn conditions(headers: &str) -> Conditions {
        Conditions::from_head(&head(headers))
    }

    fn read(headers: &str) -> u16 {
        conditions(headers)
            .check_read("abc", DAY * 1000 + 999)
            .map_or_else(|e| e.status(), |()| 200)
    }

    #[test]
    fn each_condition_of_a_read_counts() {
        for (headers, status) in [
            ("".to_owned(), 200),
            ("If-Match: \"abc\"\r\n".into(), 200),
            ("If-Match: abc\r\n".into(), 200),
            ("If-Match: *\r\n".into(), 200),
            ("If-Match: \"x\", \"abc\"\r\n".into(), 200),
            ("If-Match: \"x\"\r\n".into(), 412),
            ("If-None-Match: \"abc\"\r\n".into(), 304),
            ("If-None-Match: W/\"abc\"\r\n".into(), 304),
            ("If-None-Match: *\r\n".into(), 304),
            ("If-None-Match: \"x\"\r\n".into(), 200),
            (format!("If-Modified-Since: {THEN}\r\n"), 304),
            (format!("If-Modified-Since: {BEFORE}\r\n"), 200),
            (format!("If-Unmodified-Since: {THEN}\r\n"), 200),
            (format!("If-Unmodified-Since: {BEFORE}\r\n"), 412),
            ("If-Modified-Since: nonsense\r\n".into(), 200),
        ] {
            assert_eq!(read(&headers), status, "{headers}");
        }
    }

    /// Regression test: only the first header line was read, so a cache whose tag was on the second
    /// line was sent the whole object again.
    #[test]
    fn a_list_of_tags_may_be_spread_over_several_lines() {
        assert_eq!(
            read("If-None-Match: \"x\"\r\nIf-None-Match: \"abc\"\r\n"),
            304
        );
        assert_eq!(
            read("If-None-Match: \"x\"\r\nif-none-match: \"y\", \"z\"\r\n"),
            200
        );
        assert_eq!(read("If-Match: \"x\"\r\nIf-Match: \"abc\"\r\n"), 200);
        let twice = head("x-amz-copy-source-if-match: x\r\nx-amz-copy-source-if-match: abc\r\n");
        assert!(
            Conditions::from_copy_source(&twice)
                .check_copy_source("abc", 0)
                .is_ok()
        );
    }

    /// Regression test: If-Match compares strongly (RFC 9110, 13.1.1), but the prefix of a weak tag
    /// was skipped.
    #[test]
    fn a_weak_tag_matches_only_for_if_none_match() {
        assert_eq!(read("If-Match: W/\"abc\"\r\n"), 412);
        assert_eq!(read("If-Match: W/\"abc\", \"abc\"\r\n"), 200);
        assert_eq!(read("If-None-Match: W/\"x\", W/\"abc\"\r\n"), 304);
    }

    /// Regression test: If-Range was ignored, so a download resumed after an overwrite got the end
    /// of a different object.
    #[test]
    fn if_range_holds_only_for_the_current_object() {
        for (validator, holds) in [
            ("\"abc\"", true),
            ("\"abd\"", false),
            ("W/\"abc\"", false),
            ("abc", false),
            ("\"x\", \"abc\"", false),
            ("*", false),
            ("", false),
            ("\"", false),
            (THEN, true),
            (BEFORE, false),
            ("Sun, 06 Nov 1994 08:49:38 GMT", false),
        ] {
            let head = head(&format!("If-Range: {validator}\r\n"));
            assert_eq!(
                if_range_holds(&head, "abc", DAY * 1000 + 999),
                holds,
                "{validator}"
            );
        }
        assert!(if_range_holds(&head(""), "abc", 0));
        assert!(!if_range_holds(
            &head("If-Range: \"abc\"\r\nIf-Range: \"abc\"\r\n"),
            "abc",
            0
        ));
    }

    #[test]
    fn tags_take_precedence_over_dates() {
        assert_eq!(
            read(&format!(
                "If-Match: abc\r\nIf-Unmodified-Since: {BEFORE}\r\n"
            )),
            200
        );
        assert_eq!(
            read(&format!(
                "If-None-Match: x\r\nIf-Modified-Since: {THEN}\r\n"
            )),
            200
        );
        assert_eq!(
            read(&format!(
                "If-None-Match: abc\r\nIf-Modified-Since: {BEFORE}\r\n"
            )),
            304
        );
        assert_eq!(read("If-Match: x\r\nIf-None-Match: abc\r\n"), 412);
    }

    #[test]
    fn the_source_of_a_copy_never_answers_not_modified() {
        let head = head("x-amz-copy-source-if-none-match: abc\r\n");
        let error = Conditions::from_copy_source(&head)
            .check_copy_source("abc", 0)
            .unwrap_err();
        assert_eq!(
            (error.code(), error.field_value("Condition")),
            (
                Code::PreconditionFailed,
                Some("x-amz-copy-source-If-None-Match")
            )
        );
        assert_eq!(Conditions::from_head(&head), Conditions::default());
    }

    #[test]
    fn writes_honour_if_match_and_if_none_match() {
        let write = |headers: &str, current| {
            conditions(headers)
                .check_write(current)
                .map_err(|e| e.code())
        };
        assert_eq!(write("If-None-Match: *\r\n", None), Ok(()));
        assert_eq!(
            write("If-None-Match: *\r\n", Some("abc")),
            Err(Code::PreconditionFailed)
        );
        assert_eq!(write("If-None-Match: \"abc\"\r\n", None), Ok(()));
        assert_eq!(write("If-None-Match: \"abc\"\r\n", Some("x")), Ok(()));
        assert_eq!(
            write("If-None-Match: \"abc\"\r\n", Some("abc")),
            Err(Code::PreconditionFailed)
        );
        assert_eq!(write("If-Match: \"abc\"\r\n", Some("abc")), Ok(()));
        assert_eq!(
            write("If-Match: \"abc\"\r\n", Some("x")),
            Err(Code::PreconditionFailed)
        );
        assert_eq!(write("If-Match: \"abc\"\r\n", None), Err(Code::NoSuchKey));
        assert_eq!(
            conditions("If-Match: \"abc\"\r\n").required_tags(),
            Some(&["abc".to_string()][..])
        );
        assert_eq!(
            conditions("If-None-Match: *\r\n").forbidden_tags(),
            Some(&[][..])
        );
    }

    #[test]
    fn a_list_of_tags_is_limited_over_all_its_lines() {
        let check = |lines: &str| {
            check_list_sizes(&crate::test_support::head(lines)).map_err(|error| error.code())
        };
        let longest = vec!["\"0123456789abcdef0123456789abcdef-1000\""; TAGS_MAX].join(",");
        for name in LIST_HEADERS {
            assert_eq!(check(&format!("{name}: {longest}\r\n")), Ok(()));
            assert_eq!(
                check(&format!("{name}: {longest}\r\n{name}: a\r\n")),
                Err(Code::InvalidArgument)
            );
            assert_eq!(
                check(&format!("{name}: {}\r\n", "a".repeat(LIST_BYTES_MAX + 1))),
                Err(Code::InvalidArgument)
            );
        }
    }
}
