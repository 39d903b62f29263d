//! Encodes and decodes RFC 2047 encoded words (`=?UTF-8?B?...?=`), which S3 uses for non-ASCII
//! metadata values.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The maximum input per encoded word. 45 bytes become 60 in base64. With `=?UTF-8?B?` and `?=`, that makes 72 of the
/// 75 characters allowed.
const WORD_BYTES_MAX: usize = 45;

/// Encodes a value for a header. Printable ASCII that cannot be mistaken for encoded words is
/// unchanged; anything else becomes base64 encoded words.
pub fn encode(value: &str) -> Cow<'_, str> {
    let is_printable = value.bytes().all(|b| matches!(b, b' '..=b'~' | b'\t'));
    if is_printable && (!value.contains("=?") || decode(value) == value) {
        return Cow::Borrowed(value);
    }

    let mut out = String::new();
    let mut rest = value;
    while !rest.is_empty() {
        let mut word_end = rest.len().min(WORD_BYTES_MAX);
        while !rest.is_char_boundary(word_end) {
            word_end -= 1;
        }
        let (word, after) = rest.split_at(word_end);

        if !out.is_empty() {
            out.push(' ');
        }
        out.push_str("=?UTF-8?B?");
        STANDARD.encode_string(word, &mut out);
        out.push_str("?=");
        rest = after;
    }
    Cow::Owned(out)
}

/// Decodes the encoded words of a value. White space between two of them is not part of the value.
/// A word that cannot be decoded stays as it is.
pub fn decode(value: &str) -> String {
    if !value.contains("=?") {
        return value.to_owned();
    }

    let mut out = String::with_capacity(value.len());
    let mut rest = value;
    let mut after_word = false;
    while let Some(start) = rest.find("=?") {
        let (between, candidate) = rest.split_at(start);
        let decoded = split_word(candidate);
        let separates_words = after_word && decoded.is_some() && is_blank(between);
        if !separates_words {
            out.push_str(between);
        }

        match decoded {
            Some((text, word_bytes)) => {
                out.push_str(&text);
                rest = &candidate[word_bytes..];
                after_word = true;
            }
            None => {
                out.push_str("=?");
                rest = &candidate[2..];
                after_word = false;
            }
        }
    }
    out.push_str(rest);
    out
}

fn is_blank(text: &str) -> bool {
    text.bytes().all(|byte| byte == b' ' || byte == b'\t')
}

/// Decodes the word at the start of `text`; also returns its length.
fn split_word(text: &str) -> Option<(String, usize)> {
    let mut parts = text.strip_prefix("=?")?.splitn(3, '?');
    let charset = parts.next()?;
    let encoding = parts.next()?;
    let rest = parts.next()?;

    // The encoded text has no `?` (RFC 2047, 2). So the search stops before the next word, and
    // decoding takes linear time.
    let end = rest.find('?')?;
    let body = &rest[..end];
    if !rest[end..].starts_with("?=") || body.contains(' ') {
        return None;
    }

    let bytes = match encoding {
        "B" | "b" => STANDARD.decode(body).ok()?,
        "Q" | "q" => decode_q(body.as_bytes())?,
        _ => return None,
    };

    // A charset may be followed by '*' and a language (RFC 2231).
    let charset = charset.split('*').next().unwrap_or_default();
    let decoded =
        if charset.eq_ignore_ascii_case("utf-8") || charset.eq_ignore_ascii_case("us-ascii") {
            String::from_utf8(bytes).ok()?
        } else if charset.eq_ignore_ascii_case("iso-8859-1") {
            bytes.into_iter().map(|b| b as char).collect()
        } else {
            return None;
        };
    Some((decoded, text.len() - rest.len() + end + 2))
}

/// Decodes the "Q" encoding (RFC 2047, 4.2).
fn decode_q(body: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(body.len());
    let mut offset = 0;
    while offset < body.len() {
        match body[offset] {
            b'=' => {
                let mut byte = [0];
                hex::decode_to_slice(body.get(offset + 1..offset + 3)?, &mut byte).ok()?;
                out.push(byte[0]);
                offset += 2;
            }
            b'_' => out.push(b' '),
            byte => out.push(byte),
        }
        offset += 1;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encoded_words_are_decoded_and_the_rest_is_unchanged() {
        for (value, want) in [
            ("plain", "plain"),
            ("=?UTF-8?B?w7w=?=", "ü"),
            ("=?utf-8?q?=C3=BC_x?=", "ü x"),
            ("=?ISO-8859-1?Q?=FC?=", "ü"),
            ("a =?UTF-8?B?w7w=?= =?UTF-8?B?w7w=?= b", "a üü b"),
            ("=?UTF-8?B?w7w=?= b =?UTF-8?B?w7w=?=", "ü b ü"),
            ("=?UTF-8?B?!!?=", "=?UTF-8?B?!!?="),
            ("=?KOI8-R?B?w7w=?=", "=?KOI8-R?B?w7w=?="),
            ("=?UTF-8?Q?=F?=", "=?UTF-8?Q?=F?="),
            ("=?x", "=?x"),
            ("=?=?UTF-8?B?w7w=?=", "=?ü"),
        ] {
            assert_eq!(decode(value), want, "{value}");
        }
    }

    #[test]
    fn values_that_are_not_ascii_are_encoded() {
        assert_eq!(encode("a b~"), "a b~");
        assert_eq!(encode("ü"), "=?UTF-8?B?w7w=?=");
        // Text that looks like an encoded word is itself encoded, so that it is read back
        // literally.
        assert_eq!(
            encode("=?UTF-8?B?w7w=?="),
            "=?UTF-8?B?PT9VVEYtOD9CP3c3dz0/PQ==?="
        );
        assert_eq!(encode("=?x"), "=?x");
        assert_eq!(encode("a\r\nb"), "=?UTF-8?B?YQ0KYg==?=");
        assert!(
            encode(&"ü🐹".repeat(100))
                .split(' ')
                .all(|word| word.len() <= 75)
        );
    }

    proptest! {
        #[test]
        fn any_value_survives_a_round_trip(value in "\\PC{0,120}|(=\\?UTF-8\\?[BQ]\\?[a-z0-9=]{0,8}\\?= ?){1,3}") {
            prop_assert_eq!(decode(&encode(&value)), value);
        }

        #[test]
        fn no_text_makes_it_panic(value in "[=?UTF8BQbq a-c_üß-]{0,60}") {
            decode(&value);
        }
    }
}
