//! Checks that each protobuf `oneof` field lists the tags of all its variants. prost encodes a
//! variant whose tag is not listed, but silently skips it when decoding.

use super::{Source, check_all};

/// Returns the text between the first `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(start)?;
    let (inner, _) = rest.split_once(end)?;
    Some(inner)
}

/// Checks the fields whose enum is defined in the same file. Other files may use a subset.
fn unlisted_tags(source: &Source) -> Vec<String> {
    let mut problems = Vec::new();
    for field in source.text.split("oneof = ").skip(1) {
        let name = between(field, "\"", "\"").unwrap_or_default();
        let Some(variants) = between(&source.text, &format!("enum {name} {{"), "\n}") else {
            continue;
        };
        let listed = between(field, "tags = \"", "\"").unwrap_or_default();
        for variant in variants.split("tag = ").skip(1) {
            let tag = between(variant, "\"", "\"").unwrap_or_default();
            if !listed.split(',').any(|listed| listed.trim() == tag) {
                problems.push(format!("{}: add {tag} to the tags of {name}", source.path));
            }
        }
    }
    problems
}

#[test]
fn every_oneof_lists_the_tags_of_its_variants() {
    check_all(unlisted_tags);
}

#[test]
fn detect_an_unlisted_tag() {
    let text = "oneof = \"A\", tags = \"1, 12\" enum A { tag = \"1\" tag = \"2\" \n}";
    assert_eq!(
        unlisted_tags(&Source::new("a.rs", text)),
        ["a.rs: add 2 to the tags of A"]
    );
}
