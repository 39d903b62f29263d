//! Fuzzes the parser of upload forms. The fields, the file and the verdict do not depend on how the bytes arrive.
#![no_main]

use hamster_fuzz::{Source, bounded};
use libfuzzer_sys::fuzz_target;
use s3::http::form::{Fields, Form};

/// Parses a body that arrives `step` bytes at a time. Returns the fields, the file's name and its content.
fn parse(content_type: &str, body: &[u8], step: usize) -> Option<(Fields, String, Vec<u8>)> {
    let mut form = Form::new(content_type).ok()?;
    let mut ends = (step..body.len())
        .step_by(step)
        .chain([body.len()])
        .peekable();
    let start = loop {
        match form.parse_fields(&body[..*ends.peek()?]).ok()? {
            Some(start) => break start,
            None => ends.next(),
        };
    };
    let mut at = start;
    ends.find(|end| {
        let (length, is_last) = form.file_content(&body[at..*end]);
        at += length;
        is_last
    })?;
    form.check_end(&body[at..]).ok()?;
    Some((form.fields, form.filename, body[start..at].to_vec()))
}

fuzz_target!(|data: &[u8]| {
    let mut source = Source(data);
    let step = 1 + usize::from(source.byte() % 32);
    let rest = source.rest();
    let Some(end) = rest.iter().position(|byte| *byte == b'\n') else {
        return;
    };
    let content_type = String::from_utf8_lossy(&rest[..end]);
    let body = &rest[end + 1..];
    let whole = bounded(16 * data.len() + 65_536, || {
        parse(&content_type, body, usize::MAX)
    });
    assert_eq!(parse(&content_type, body, step), whole);
});
