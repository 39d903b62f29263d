//! Builds the redirects of a website (AWS, "Configuring a webpage redirect"). Does no I/O.
//!
//! A request can choose only the path and the query of a redirect, and never another site.

use raft::state::record::{Redirect, Website};

use crate::conn::Reply;
use crate::http::uri::{EncodeSet, encode_into};

/// The URL that a request asks for.
pub(super) struct Location<'a> {
    pub(super) is_secure: bool,
    /// The Host header, which selects a bucket.
    pub(super) host: &'a [u8],
    /// The decoded path, without its first slash.
    pub(super) key: &'a str,
    /// The query, as it was sent.
    pub(super) query: &'a [u8],
}

/// Returns a redirect to `target`.
pub(super) fn reply(status: u16, target: &[u8]) -> Reply {
    let mut reply = Reply::empty(status);
    reply.lines().header("Location", target);
    reply
}

impl Location<'_> {
    /// Returns the redirect of the first rule that applies. `error_status` is `None` before the object is read, and
    /// otherwise the status with which that read failed.
    pub(super) fn apply_rules(
        &self,
        website: &Website,
        error_status: Option<u16>,
    ) -> Option<Reply> {
        if let Some(redirect) = &website.redirect_all {
            return Some(self.redirect(redirect, ""));
        }
        website.rules.iter().find_map(|rule| {
            let prefix = rule.prefix.as_deref().unwrap_or_default();
            let applies =
                rule.error_status == error_status.map(u32::from) && self.key.starts_with(prefix);
            applies.then(|| self.redirect(&rule.redirect, prefix))
        })
    }

    /// Returns the redirect from a folder's name to the same path with a slash at its end.
    pub(super) fn with_slash(&self) -> Reply {
        // Escape a leading slash of the key, because browsers would treat the text after `//` as a host.
        let (mut target, rest) = match self.key.strip_prefix('/') {
            Some(rest) => (b"/%2F".to_vec(), rest),
            None => (b"/".to_vec(), self.key),
        };
        encode_into(rest.as_bytes(), EncodeSet::Path, &mut target);
        target.push(b'/');
        self.append_query(&mut target);
        reply(302, &target)
    }

    /// Builds the redirect of a rule. The key must start with the rule's `prefix`.
    fn redirect(&self, redirect: &Redirect, prefix: &str) -> Reply {
        let own_protocol = if self.is_secure { "https" } else { "http" };
        let protocol = redirect.protocol.as_deref().unwrap_or(own_protocol);
        let host = redirect.host.as_deref().map_or(self.host, str::as_bytes);
        let mut target = [protocol.as_bytes(), b"://", host, b"/"].concat();

        if let Some(new_key) = &redirect.new_key {
            append_replacement(new_key, &mut target);
        } else {
            let mut rest = self.key;
            if let Some(new_prefix) = &redirect.new_prefix {
                append_replacement(new_prefix, &mut target);
                rest = &rest[prefix.len()..];
            }
            encode_into(rest.as_bytes(), EncodeSet::Path, &mut target);
            self.append_query(&mut target);
        }

        let status = redirect
            .status
            .and_then(|status| u16::try_from(status).ok());
        reply(status.unwrap_or(301), &target)
    }

    /// Appends the request's query, unless the target has one already.
    fn append_query(&self, target: &mut Vec<u8>) {
        if !self.query.is_empty() && !target.contains(&b'?') {
            target.push(b'?');
            target.extend_from_slice(self.query);
        }
    }
}

/// Appends a rule's replacement key or prefix. `#` and `?` are not encoded, because single-page applications redirect
/// to `#!/`.
fn append_replacement(text: &str, target: &mut Vec<u8>) {
    for byte in text.bytes() {
        if byte.is_ascii_graphic() {
            target.push(byte);
        } else {
            encode_into(&[byte], EncodeSet::Path, target);
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::state::record::RoutingRule;

    use super::*;

    fn at<'a>(key: &'a str, query: &'a str) -> Location<'a> {
        Location {
            is_secure: false,
            host: b"site.example",
            key,
            query: query.as_bytes(),
        }
    }

    fn target_of(reply: &Reply) -> &str {
        let line = std::str::from_utf8(&reply.headers).unwrap();
        line.strip_prefix("Location: ").unwrap().trim_end()
    }

    #[test]
    fn a_path_cannot_send_a_browser_to_another_site() {
        assert_eq!(
            target_of(&at("/evil.example", "").with_slash()),
            "/%2Fevil.example/"
        );
        assert_eq!(
            target_of(&at("\\evil.example", "a=1").with_slash()),
            "/%5Cevil.example/?a=1"
        );
        let website = Website {
            rules: vec![RoutingRule {
                prefix: Some("old".into()),
                error_status: None,
                redirect: Redirect {
                    new_prefix: Some(String::new()),
                    ..Redirect::default()
                },
            }],
            ..Website::default()
        };
        for (key, expected) in [
            ("old/evil.example", "http://site.example//evil.example"),
            (
                "old@evil.example\r\nx",
                "http://site.example/%40evil.example%0D%0Ax",
            ),
        ] {
            let reply = at(key, "").apply_rules(&website, None).unwrap();
            assert_eq!(target_of(&reply), expected);
        }
    }
}
