//! Parses the `multipart/form-data` body of an upload form (RFC 7578; AWS, "POST Object"): fields,
//! and then one file.
//!
//! The caller owns the buffer. The fields must fit into it, and the file is streamed through it.

use std::collections::BTreeMap;

use memchr::memmem::Finder;

use crate::error::{Code, S3Error, S3Result};

/// The maximum size of the part of a form before its file, and of the part after it, in bytes.
pub const FIELDS_BYTES_MAX: usize = 32 << 10;
/// The maximum number of fields.
const FIELDS_MAX: usize = 80;
/// The maximum length of a boundary (RFC 2046, 5.1.1).
const BOUNDARY_BYTES_MAX: usize = 70;
const HEAD_END: &[u8] = b"\r\n\r\n";
/// The variable that stands for the name of the file.
const FILENAME: &str = "${filename}";

/// The fields of a form, by their names in lower case.
pub type Fields = BTreeMap<String, String>;

/// Returns a field that the form must have. `name` must be spelt as it is in AWS's error.
pub fn required<'a>(fields: &'a Fields, name: &'static str) -> S3Result<&'a str> {
    fields
        .get(&name.to_ascii_lowercase())
        .map(String::as_str)
        .ok_or_else(|| {
            Code::InvalidArgument
                .with(format!(
                    "Bucket POST must contain a field named '{name}'.  If it is specified, please \
                     check the order of the fields."
                ))
                .field("ArgumentName", name)
                .field("ArgumentValue", "")
        })
}

/// The error for a body that is not a form.
pub fn malformed() -> S3Error {
    Code::MalformedPOSTRequest.into()
}

/// Returns a parameter of a header value such as `form-data; name="key"`.
fn parameter<'a>(header: &'a str, parameter_name: &str) -> Option<&'a str> {
    let (_, mut rest) = header.split_once(';')?;
    loop {
        let (name, value) = rest.split_once('=')?;
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => value.split_once(';').unwrap_or((value, "")),
        };
        if name
            .trim_matches([' ', '\t', ';'])
            .eq_ignore_ascii_case(parameter_name)
        {
            return Some(value);
        }
        rest = after;
    }
}

/// The part of the form that the parser expects next. Offsets count from the start of the body.
enum Expecting {
    FirstDelimiter,
    /// The end of the head of the part that begins at this offset.
    Head {
        start: usize,
    },
    /// The delimiter after the value of a field.
    Value {
        name: String,
        start: usize,
    },
}

/// Returns the name of a part in lower case, and its Content-Disposition.
fn parse_part_head(head: &[u8]) -> S3Result<(String, &str)> {
    let head = std::str::from_utf8(head).map_err(|_| malformed())?;
    let mut lines = head
        .strip_prefix("\r\n")
        .ok_or_else(malformed)?
        .lines()
        .filter_map(|line| line.split_once(':'));
    let (_, disposition) = lines
        .find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))
        .ok_or_else(malformed)?;
    let name = parameter(disposition, "name").ok_or_else(malformed)?;
    Ok((name.to_ascii_lowercase(), disposition))
}

/// Finds `needle` in `body` from `start` on, and returns its offset. Skips the first `searched` bytes of the body,
/// which an earlier call has already searched, and updates that count.
fn find_from(
    needle: &Finder<'_>,
    body: &[u8],
    start: usize,
    searched: &mut usize,
) -> Option<usize> {
    let search_start = start.max(searched.saturating_sub(needle.needle().len() - 1));
    let match_offset = needle.find(&body[search_start..]);
    *searched = if match_offset.is_some() {
        0
    } else {
        body.len()
    };
    match_offset.map(|offset| search_start + offset)
}

/// An incremental parser of one form.
pub struct Form {
    /// CR LF, two dashes and the boundary.
    delimiter: Finder<'static>,
    /// The empty line that ends the head of a part.
    head_end: Finder<'static>,
    state: Expecting,
    /// How many bytes of the body have been searched without finding the end of the current part.
    /// This keeps the search linear if the body arrives byte by byte.
    searched: usize,
    /// The fields so far.
    pub fields: Fields,
    /// The name of the file without its directory, once the file has begun.
    pub filename: String,
}

impl Form {
    /// Starts a form with the boundary of this Content-Type.
    pub fn new(content_type: &str) -> S3Result<Form> {
        let media_type = content_type.split(';').next().unwrap_or_default().trim();
        if !media_type.eq_ignore_ascii_case("multipart/form-data") {
            return Err(Code::PreconditionFailed.field(
                "Condition",
                "Bucket POST must be of the enclosure-type multipart/form-data",
            ));
        }

        let boundary = parameter(content_type, "boundary")
            .filter(|boundary| (1..=BOUNDARY_BYTES_MAX).contains(&boundary.len()))
            .ok_or_else(malformed)?;
        let delimiter = Finder::new(&format!("\r\n--{boundary}")).into_owned();
        Ok(Form {
            delimiter,
            head_end: Finder::new(HEAD_END),
            state: Expecting::FirstDelimiter,
            searched: 0,
            fields: Fields::new(),
            filename: String::new(),
        })
    }

    /// Parses the fields in `body`, which holds all bytes that have arrived so far. Returns the offset of the file's
    /// content, or `None` if more bytes are needed.
    pub fn parse_fields(&mut self, body: &[u8]) -> S3Result<Option<usize>> {
        let needle = self.delimiter.needle();
        loop {
            self.state = match &self.state {
                // The first delimiter needs no line break before it.
                Expecting::FirstDelimiter if body.starts_with(&needle[2..]) => {
                    self.searched = 0;
                    Expecting::Head {
                        start: needle.len() - 2,
                    }
                }
                Expecting::FirstDelimiter => {
                    let Some(delimiter_start) =
                        find_from(&self.delimiter, body, 0, &mut self.searched)
                    else {
                        return Ok(None);
                    };
                    Expecting::Head {
                        start: delimiter_start + needle.len(),
                    }
                }
                Expecting::Head { start } if body[*start..].starts_with(b"--") => {
                    return Err(Code::InvalidArgument
                        .with("POST requires exactly one file upload per request.")
                        .field("ArgumentName", "file"));
                }
                Expecting::Head { start } => {
                    let Some(end) = find_from(&self.head_end, body, *start, &mut self.searched)
                    else {
                        return Ok(None);
                    };

                    let (name, disposition) = parse_part_head(&body[*start..end])?;
                    let start = end + HEAD_END.len();
                    if name == "file" {
                        let path = parameter(disposition, "filename").unwrap_or_default();
                        self.filename = path
                            .rsplit(['/', '\\'])
                            .next()
                            .unwrap_or_default()
                            .to_owned();
                        return Ok(Some(start));
                    }
                    Expecting::Value { name, start }
                }
                Expecting::Value { name, start } => {
                    let Some(end) = find_from(&self.delimiter, body, *start, &mut self.searched)
                    else {
                        return Ok(None);
                    };

                    let value = std::str::from_utf8(&body[*start..end]).map_err(|_| malformed())?;
                    if self.fields.len() == FIELDS_MAX {
                        return Err(Code::MaxPostPreDataLengthExceededError.into());
                    }
                    if self.fields.insert(name.clone(), value.to_owned()).is_some() {
                        return Err(Code::InvalidArgument
                            .with(format!("The form has the field \"{name}\" twice.")));
                    }

                    Expecting::Head {
                        start: end + needle.len(),
                    }
                }
            };
        }
    }

    /// Replaces `${filename}` in every field by the name of the file (AWS, "POST Object").
    ///
    /// # Errors
    /// Fails if the fields would grow beyond [`FIELDS_BYTES_MAX`].
    pub fn expand_filename(&mut self) -> S3Result<()> {
        let mut bytes = 0;
        for value in self.fields.values_mut() {
            let count = value.matches(FILENAME).count();
            bytes += value.len() - count * FILENAME.len() + count * self.filename.len();
            if bytes > FIELDS_BYTES_MAX {
                return Err(Code::MaxPostPreDataLengthExceededError
                    .field("MaxPostPreDataLengthBytes", FIELDS_BYTES_MAX.to_string()));
            }
            if count > 0 {
                *value = value.replace(FILENAME, &self.filename);
            }
        }
        Ok(())
    }

    /// Returns how many bytes at the start of `rest` are certainly content of the file, and whether
    /// the file ends there.
    pub fn file_content(&self, rest: &[u8]) -> (usize, bool) {
        match self.delimiter.find(rest) {
            Some(length) => (length, true),
            None => (
                rest.len().saturating_sub(self.delimiter.needle().len() - 1),
                false,
            ),
        }
    }

    /// Checks the end of the body, from the delimiter after the file on. Fields after the file are
    /// ignored, as at AWS.
    pub fn check_end(&self, rest: &[u8]) -> S3Result<()> {
        for delimiter_start in self.delimiter.find_iter(rest) {
            let after = &rest[delimiter_start + self.delimiter.needle().len()..];
            // Two dashes end the form, and a line break begins another part.
            if after.starts_with(b"--") {
                return Ok(());
            }
            if !after.starts_with(b"\r\n") {
                break;
            }
        }
        Err(malformed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BODY: &[u8] = b"--B\r\nContent-Disposition: form-data; name=\"Key\"\r\n\r\na\r\n-b\r\n\
        --B\r\ncontent-disposition: form-data; filename=\"c:\\x; name=y\"; name=file\r\nContent-Type: a/b\r\n\r\n\
        one\r\n--C\r\n--B\r\nContent-Disposition: form-data; name=\"submit\"\r\n\r\n\r\n--B--\r\n";

    fn form() -> Form {
        Form::new("Multipart/Form-Data; charset=utf-8; boundary=\"B\"").unwrap()
    }

    #[test]
    fn a_form_is_parsed_however_its_bytes_arrive() {
        let mut form = form();
        let start = (0..BODY.len())
            .find_map(|end| form.parse_fields(&BODY[..end]).unwrap())
            .unwrap();
        assert_eq!(
            (
                &form.fields["key"][..],
                form.fields.len(),
                &form.filename[..]
            ),
            ("a\r\n-b", 1, "x; name=y")
        );
        assert!((start..BODY.len()).all(|end| form.file_content(&BODY[start..end]).0 <= 8));
        assert_eq!(form.file_content(&BODY[start..]), (8, true));
        assert_eq!(form.check_end(&BODY[start + 8..]), Ok(()));
        assert!(
            form.check_end(&BODY[start + 8..BODY.len() - 3]).is_err()
                && form.check_end(b"\r\n--Bx\r\n--B--").is_err()
        );
    }

    #[test]
    fn the_name_of_the_file_cannot_blow_up_the_fields() {
        let mut form = form();
        form.filename = "a".repeat(10_000);
        form.fields
            .insert("key".to_owned(), "${filename}".repeat(1000));
        assert_eq!(
            form.expand_filename().unwrap_err().code(),
            Code::MaxPostPreDataLengthExceededError
        );
    }

    #[test]
    fn a_repeated_field_and_a_form_without_a_file_are_refused() {
        let field = "--B\r\nContent-Disposition: form-data; name=key\r\n\r\na\r\n";
        for body in [field.repeat(3), format!("{field}--B--")] {
            assert_eq!(
                form().parse_fields(body.as_bytes()).unwrap_err().code(),
                Code::InvalidArgument
            );
        }
    }
}
