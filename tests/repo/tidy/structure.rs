//! Checks of the module structure.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, assert_none, check_all, rust_sources, segments_used, uses};

/// Returns the top-level modules of the crate in `directory` that import themselves through other modules. Test code does
/// not count.
fn modules_in_cycles(sources: &[Source], directory: &str) -> Vec<String> {
    let mut imports: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for source in sources
        .iter()
        .filter(|source| !source.path.contains("test"))
    {
        let Some(path) = source.path.strip_prefix(directory) else {
            continue;
        };
        let module = path.split(['/', '.']).next().unwrap();
        let code = source.code.split("\nmod tests {").next().unwrap();
        let mut used = segments_used(code, "crate");
        if !path.contains('/') || path == format!("{module}/mod.rs") {
            used.extend(segments_used(code, "super"));
        }
        imports.entry(module).or_default().extend(
            used.into_iter()
                .map(|(_, name)| name)
                .filter(|name| name != module),
        );
    }
    let reaches_itself = |start: &&&str| {
        let mut seen = BTreeSet::new();
        let mut next = vec![**start];
        while let Some(module) = next.pop() {
            next.extend(
                imports
                    .get(module)
                    .into_iter()
                    .flatten()
                    .map(String::as_str)
                    .filter(|name| seen.insert(*name)),
            );
        }
        seen.contains(**start)
    };
    let report = |module: &&str| {
        format!(
            "{directory}{module} is in an import cycle; it imports {:?}",
            imports[module]
        )
    };
    imports.keys().filter(reaches_itself).map(report).collect()
}

fn path_attributes(source: &Source) -> Vec<String> {
    uses(
        source,
        "#[path",
        "put the module in its usual file, without #[path]",
    )
}

/// The simulator must run the same code as the binary, so only limits, hashes and the I/O backend may differ in it.
fn simulator_branches(source: &Source) -> Vec<String> {
    let is_allowed = source.path.ends_with("/limits.rs")
        || source.path.starts_with("engine/io/")
        || source.path.starts_with("engine/kernels/");
    if is_allowed {
        Vec::new()
    } else {
        uses(
            source,
            "cfg!(sim)",
            "cfg!(sim) belongs in limits.rs or engine/io",
        )
    }
}

#[test]
fn only_limits_and_io_differ_in_the_simulator() {
    check_all(simulator_branches);
    let found = |path| simulator_branches(&Source::new(path, "cfg!(sim) || is_member()")).len();
    assert_eq!(
        ["src/node/cluster/tls/mod.rs", "src/node/limits.rs"].map(found),
        [1, 0]
    );
}

#[test]
fn modules_have_no_import_cycles() {
    let sources = rust_sources();
    for directory in [
        "engine/",
        "raft/",
        "s3/",
        "src/",
        "src/client/",
        "src/node/",
    ] {
        assert_none(modules_in_cycles(&sources, directory));
    }
}

#[test]
fn every_module_is_in_its_usual_file() {
    check_all(path_attributes);
}

#[test]
fn the_detectors_see_cycles_and_path_attributes() {
    let tree = |c: &str| {
        let files = [
            ("src/a/x.rs", "use crate::b::B;"),
            ("src/b.rs", "use super::{c, d};"),
            ("src/c/mod.rs", c),
        ];
        modules_in_cycles(&files.map(|(path, text)| Source::new(path, text)), "src/").len()
    };
    assert_eq!(
        [
            "",
            "fn f() { crate::a::g() }",
            "\nmod tests { use crate::a; }"
        ]
        .map(tree),
        [0, 3, 0]
    );
    assert_eq!(
        path_attributes(&Source::new("a.rs", "#[path = \"b.rs\"]\nmod c;")).len(),
        1
    );
}
