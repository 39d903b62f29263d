//! Checks of the module structure.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, assert_none, check_all, rust_sources, segments_used, uses};

/// Returns the top-level modules of the crate in `directory` that import themselves through other modules. Test code
/// does not count.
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

    report_cycles(&imports, directory)
}

/// Returns the files below `directory` that import themselves through other files. `module` is the Rust path of the
/// directory. A `mod.rs` counts as importing everything in its directory, so a file must import a name from the file
/// that defines it, and not through a re-export. Test code does not count.
fn files_in_cycles(sources: &[Source], directory: &str, module: &str) -> Vec<String> {
    let files: BTreeMap<&str, &str> = sources
        .iter()
        .filter(|source| !source.path.contains("test"))
        .filter_map(|source| {
            let code = source.code.split("\nmod tests {").next()?;
            Some((source.path.strip_prefix(directory)?, code))
        })
        .collect();

    // A name in a module is either a submodule, or an item of the module's own file.
    let resolve = |folder: &str, name: &str| {
        [
            format!("{folder}{name}.rs"),
            format!("{folder}{name}/mod.rs"),
        ]
        .into_iter()
        .find(|path| files.contains_key(path.as_str()))
        .unwrap_or_else(|| format!("{folder}mod.rs"))
    };

    let mut imports: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (&path, &code) in &files {
        let own_module = path.strip_suffix("/mod.rs").unwrap_or(path);
        let parent = &own_module[..own_module.rfind('/').map_or(0, |slash| slash + 1)];

        let mut used = BTreeSet::new();
        for (prefix, folder) in [("super", parent), (module, "")] {
            let names = segments_used(code, prefix);
            used.extend(names.iter().map(|(_, name)| resolve(folder, name)));
            if code.contains(&format!("{prefix}::*")) {
                used.insert(format!("{folder}mod.rs"));
            }
        }
        if let Some(folder) = path.strip_suffix("mod.rs") {
            let children = files.keys().filter(|child| child.starts_with(folder));
            used.extend(children.map(|child| child.to_string()));
        }
        used.remove(path);
        imports.insert(path, used);
    }

    report_cycles(&imports, directory)
}

/// Reports each key of `imports` that can be reached from its own imports.
fn report_cycles(imports: &BTreeMap<&str, BTreeSet<String>>, directory: &str) -> Vec<String> {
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
fn the_files_of_the_segment_store_have_no_import_cycles() {
    let cycles = files_in_cycles(&rust_sources(), "engine/segment/", "crate::segment");
    assert_none(cycles);
}

#[test]
fn the_detector_sees_cycles_of_files() {
    let count = |leaf: &str| {
        let files = [
            ("src/m/mod.rs", "pub use a::A;"),
            ("src/m/a.rs", "use super::{b::B, c::C};"),
            ("src/m/b.rs", "use crate::m::c::C;"),
            ("src/m/c/mod.rs", "use leaf::L;"),
            ("src/m/c/leaf.rs", leaf),
        ];
        let sources = files.map(|(path, text)| Source::new(path, text));
        files_in_cycles(&sources, "src/m/", "crate::m").len()
    };

    assert_eq!(count("\nmod tests { use super::*; }"), 0);
    assert_eq!(count("use super::*;"), 2);
    assert_eq!(count("use crate::m::b::B;"), 3);
    assert_eq!(count("use crate::m::A;"), 5);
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
