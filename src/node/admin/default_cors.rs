//! The cluster's default CORS rule, which an operator gives as a list of origins.

use raft::state::record::{Cors, CorsRule};

use crate::text::quoted;

/// A list that consists of only this word removes the rule.
pub const OFF: &str = "off";
const ORIGINS_MAX: usize = 100;
const ORIGIN_BYTES_MAX: usize = 256;
/// Browsers treat `*` literally in a request with credentials, so the headers that uploaders need are also listed by
/// name.
const EXPOSED_HEADERS: [&str; 7] = [
    "ETag",
    "Accept-Ranges",
    "Content-Disposition",
    "Content-Range",
    "Location",
    "x-amz-version-id",
    "*",
];

/// Returns the rules that allow every method and header from these origins; no rule for [`OFF`].
///
/// # Errors
/// Fails if there are too many origins, or if an origin could never match a request's `Origin` header.
pub fn rules(origins: &[String]) -> Result<Cors, String> {
    if origins == [OFF] {
        return Ok(Cors::default());
    }

    if origins.len() > ORIGINS_MAX {
        return Err(format!(
            "--default-cors takes at most {ORIGINS_MAX} origins: use a wildcard, such as \
             https://*.example.com"
        ));
    }
    if let Some(origin) = origins.iter().find(|origin| !is_origin(origin)) {
        return Err(format!(
            "--default-cors {} is not an origin: give off, '*', or a scheme and a host in lower case, without a \
             path or a default port, and with at most one *, such as https://app.example.com",
            quoted(origin)
        ));
    }

    let rule = CorsRule {
        origins: origins.to_vec(),
        methods: s3::xml::cors::METHODS.map(str::to_owned).to_vec(),
        headers: vec!["*".to_owned()],
        exposed: EXPOSED_HEADERS.map(str::to_owned).to_vec(),
        ..CorsRule::default()
    };
    Ok(Cors { rules: vec![rule] })
}

/// Returns the origins of the rules.
pub(super) fn origins(cors: Option<&Cors>) -> Vec<String> {
    let rules = cors.iter().flat_map(|cors| &cors.rules);
    rules.flat_map(|rule| rule.origins.clone()).collect()
}

fn is_origin(text: &str) -> bool {
    let host = match text.split_once("://") {
        Some((_, host)) => host,
        None if text.starts_with('*') => text,
        None => return false,
    };

    // Browsers omit the default port, so an origin that includes it would never match.
    let has_default_port = (text.starts_with("https:") && text.ends_with(":443"))
        || (text.starts_with("http:") && text.ends_with(":80"));

    !host.is_empty()
        && !host.contains('/')
        && text.len() <= ORIGIN_BYTES_MAX
        && text.matches('*').count() <= 1
        && text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !byte.is_ascii_uppercase())
        && !has_default_port
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_has_a_scheme_or_a_wildcard_and_no_path() {
        for good in [
            "*",
            "https://a.example",
            "http://localhost:*",
            "*.example.com",
        ] {
            assert!(is_origin(good), "{good}");
        }
        for bad in [
            "",
            "off",
            "a.example",
            "https://",
            "https://a/",
            "*://*",
            "https://a b",
            "https://A",
            "https://a:443",
        ] {
            assert!(!is_origin(bad), "{bad}");
        }
    }
}
