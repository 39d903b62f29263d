//! Lints the sources for problems that clippy does not find: long files, imports against the crate layering, `unsafe`
//! outside the allowed modules, directories missing from the code map, unused files, and machine-specific paths. Each
//! detector is tested below on small inputs, to prove that it can fail.

mod oneof;
mod structure;
mod width;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Comments and blank lines do not count, so that the limit never discourages them.
const FILE_LINES_MAX: usize = 800;
/// The modules of `engine` that `raft` may use; capitalised names are the crate's root re-exports.
const ENGINE_FOR_RAFT: [&str; 15] = [
    "crypto",
    "io",
    "drives",
    "ids",
    "hash",
    "placement",
    "shard",
    "transport",
    "buf",
    "error",
    "limits",
    "lru",
    "Error",
    "FixedState",
    "reach",
];
/// Where `unsafe` is allowed.
const UNSAFE_ALLOWED: [&str; 5] = [
    "engine/io/native",
    "engine/io/host/os.rs",
    "engine/buf",
    "engine/kernels",
    "engine/crypto",
];

/// One file: its path relative to the repository, its text, and the text with comments and literals blanked.
struct Source {
    path: String,
    text: String,
    code: String,
}

impl Source {
    fn new(path: &str, text: &str) -> Self {
        Self {
            path: path.to_owned(),
            text: text.to_owned(),
            code: blank_comments_and_literals(text),
        }
    }
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Collects the files below `dir` in sorted order. Skips hidden files (except `.ci` and `.github`) and build output.
fn files_below(dir: &Path, found: &mut Vec<PathBuf>) {
    let mut entries: Vec<PathBuf> = std::fs::read_dir(dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    entries.sort();
    for path in entries {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let hidden = name.starts_with('.') && name != ".ci" && name != ".github";
        if hidden || name.starts_with("target") || name == "hamster-data" || name == "__pycache__" {
            continue;
        }
        if path.is_dir() {
            files_below(&path, found);
        } else {
            found.push(path);
        }
    }
}

fn relative(path: &Path) -> String {
    path.strip_prefix(root())
        .unwrap()
        .to_string_lossy()
        .into_owned()
}

fn all_files() -> Vec<PathBuf> {
    let mut found = Vec::new();
    files_below(&root(), &mut found);
    found
}

fn rust_sources() -> Vec<Source> {
    let is_rust = |path: &PathBuf| path.extension().is_some_and(|e| e == "rs");
    let read =
        |path: PathBuf| Source::new(&relative(&path), &std::fs::read_to_string(&path).unwrap());
    all_files().into_iter().filter(is_rust).map(read).collect()
}

/// Replaces every comment, string and character literal with spaces, and keeps the line numbers.
fn blank_comments_and_literals(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let end = literal_end(bytes, at).or_else(|| comment_end(bytes, at));
        if let Some(end) = end {
            out.extend(
                bytes[at..end]
                    .iter()
                    .map(|&b| if b == b'\n' { b'\n' } else { b' ' }),
            );
            at = end;
        } else {
            out.push(bytes[at]);
            at += 1;
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

fn comment_end(bytes: &[u8], at: usize) -> Option<usize> {
    if bytes[at..].starts_with(b"//") {
        return Some(
            bytes[at..]
                .iter()
                .position(|&b| b == b'\n')
                .map_or(bytes.len(), |n| at + n),
        );
    }
    if !bytes[at..].starts_with(b"/*") {
        return None;
    }
    let mut depth = 0;
    let mut end = at;
    while end < bytes.len() {
        if bytes[end..].starts_with(b"/*") {
            depth += 1;
            end += 2;
        } else if bytes[end..].starts_with(b"*/") {
            depth -= 1;
            end += 2;
            if depth == 0 {
                return Some(end);
            }
        } else {
            end += 1;
        }
    }
    Some(bytes.len())
}

/// Returns the end of the string, raw string or character literal that starts at `at`; `None` for a lifetime.
fn literal_end(bytes: &[u8], at: usize) -> Option<usize> {
    let after_name = at > 0 && (bytes[at - 1].is_ascii_alphanumeric() || bytes[at - 1] == b'_');
    match bytes[at] {
        b'"' => Some(quoted_end(bytes, at + 1, b'"')),
        b'\'' => {
            let rest = &bytes[at + 1..];
            let width = std::str::from_utf8(&rest[..rest.len().min(4)])
                .unwrap_or_else(|e| std::str::from_utf8(&rest[..e.valid_up_to()]).unwrap())
                .chars()
                .next()
                .map_or(1, char::len_utf8);
            let is_char = rest.first() == Some(&b'\\') || rest.get(width) == Some(&b'\'');
            is_char.then(|| quoted_end(bytes, at + 1, b'\''))
        }
        b'r' if !after_name || (at > 0 && bytes[at - 1] == b'b') => {
            let hashes = bytes[at + 1..].iter().take_while(|&&b| b == b'#').count();
            if bytes.get(at + 1 + hashes) != Some(&b'"') {
                return None;
            }
            let close: Vec<u8> = std::iter::once(b'"')
                .chain(std::iter::repeat_n(b'#', hashes))
                .collect();
            let body = at + 2 + hashes;
            let length = bytes[body..]
                .windows(close.len())
                .position(|w| w == close)
                .unwrap_or(bytes.len() - body);
            Some((body + length + close.len()).min(bytes.len()))
        }
        _ => None,
    }
}

fn quoted_end(bytes: &[u8], mut at: usize, quote: u8) -> usize {
    while at < bytes.len() && bytes[at] != quote {
        at += if bytes[at] == b'\\' { 2 } else { 1 };
    }
    (at + 1).min(bytes.len())
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// The offsets at which `word` occurs in `code` with no letter, digit or underscore around it.
fn words(code: &str, word: &str) -> Vec<usize> {
    let bytes = code.as_bytes();
    let ends_open = !word.ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_');
    code.match_indices(word)
        .map(|(at, _)| at)
        .filter(|&at| at == 0 || !is_word_byte(bytes[at - 1]))
        .filter(|&at| ends_open || bytes.get(at + word.len()).is_none_or(|&b| !is_word_byte(b)))
        .collect()
}

fn line_of(code: &str, at: usize) -> usize {
    code.as_bytes()[..at]
        .iter()
        .filter(|&&b| b == b'\n')
        .count()
        + 1
}

/// Reports each use of `word` in a source file.
fn uses(source: &Source, word: &str, rule: &str) -> Vec<String> {
    let report = |at| format!("{}:{}: {rule}", source.path, line_of(&source.code, at));
    words(&source.code, word).into_iter().map(report).collect()
}

fn long_file(source: &Source) -> Vec<String> {
    let has_code = |line: &&str| !line.trim().is_empty();
    let lines = source.code.lines().filter(has_code).count();
    let found = (lines > FILE_LINES_MAX).then(|| {
        format!(
            "{}: {lines} lines of code, more than {FILE_LINES_MAX}",
            source.path
        )
    });
    found.into_iter().collect()
}

/// The first segments of all paths into crate `name`: of `name::a::b` it is `a`, of `name::{a::b, c}` both `a` and `c`.
fn segments_used(code: &str, name: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for at in words(code, &format!("{name}::")) {
        if code[..at].ends_with("::") {
            continue;
        }
        let rest = &code[at + name.len() + 2..];
        let first = |text: &str| {
            text.trim_start()
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect::<String>()
        };
        if !rest.starts_with('{') {
            found.push((at, first(rest)));
            continue;
        }
        let mut depth = 0;
        let mut start = 1;
        for (offset, byte) in rest.bytes().enumerate() {
            depth += i32::from(byte == b'{') - i32::from(byte == b'}');
            if (byte == b',' && depth == 1) || depth == 0 {
                found.push((at, first(&rest[start..offset])));
                start = offset + 1;
            }
            if depth == 0 {
                break;
            }
        }
    }
    found.retain(|(_, segment)| !segment.is_empty());
    found
}

fn wrong_imports(source: &Source) -> Vec<String> {
    let top_dir = source.path.split('/').next().unwrap();
    let banned: &[&str] = match top_dir {
        "engine" => &[
            "raft::",
            "s3::",
            "hamster::",
            "openraft",
            "fjall",
            "lsm_tree",
        ],
        "raft" => &["s3::", "hamster::", "io_uring"],
        "s3" => &["hamster::", "io_uring", "openraft", "fjall", "lsm_tree"],
        "src" if source.path.starts_with("src/node/") => {
            &["openraft", "fjall", "lsm_tree", "axum", "ureq", "rskafka"]
        }
        "src" => &["openraft", "fjall", "lsm_tree"],
        _ => return Vec::new(),
    };
    let mut found = Vec::new();
    for word in banned {
        for at in words(&source.code, word) {
            let before = &source.code[..at];
            let own_module = before.ends_with("::") || before.ends_with("mod ");
            if own_module && word.ends_with("::") {
                continue;
            }
            let line = line_of(&source.code, at);
            found.push(format!(
                "{}:{line}: {top_dir}/ may not name `{}`",
                source.path,
                word.trim_end_matches(':')
            ));
        }
    }
    if top_dir == "engine" && !source.path.starts_with("engine/io/native") {
        for (at, _) in segments_used(&source.code, "io_uring") {
            let line = line_of(&source.code, at);
            found.push(format!(
                "{}:{line}: only engine/io/native names io_uring",
                source.path
            ));
        }
    }
    if top_dir == "raft" && !source.path.ends_with("tests.rs") {
        for (at, segment) in segments_used(&source.code, "engine") {
            if !ENGINE_FOR_RAFT.contains(&segment.as_str()) {
                let line = line_of(&source.code, at);
                found.push(format!(
                    "{}:{line}: raft may not use engine::{segment}",
                    source.path
                ));
            }
        }
    }
    found
}

fn unsafe_out_of_place(source: &Source) -> Vec<String> {
    if UNSAFE_ALLOWED
        .iter()
        .any(|place| source.path.starts_with(place))
    {
        return Vec::new();
    }
    let rule = format!("unsafe outside {}", UNSAFE_ALLOWED.join(", "));
    uses(source, "unsafe", &rule)
}

/// Reports machine-specific paths. The patterns are concatenated, so that this file does not match them.
fn machine_paths(path: &str, text: &str) -> Vec<String> {
    let marks = [
        concat!("/wo", "rk/"),
        concat!("/tmp/", "wt"),
        concat!("/tmp/", "target"),
        concat!("/ro", "ot/"),
    ];
    let report = |(n, _): (usize, &str)| format!("{path}:{}: machine-specific path", n + 1);
    text.lines()
        .enumerate()
        .filter(|(_, line)| marks.iter().any(|mark| line.contains(mark)))
        .map(report)
        .collect()
}

/// Returns the candidate files for the `mod` declarations in `source`. Not all of them need exist.
fn declared_files(source: &Source) -> Vec<String> {
    let (dir, file) = source.path.rsplit_once('/').unwrap_or(("", &source.path));
    let stem = file.strip_suffix(".rs").unwrap();
    let is_root = matches!(stem, "lib" | "main" | "mod")
        || matches!(dir, "tests" | "benches")
        || dir.ends_with("/benches");
    let children = if is_root {
        dir.to_owned()
    } else {
        format!("{dir}/{stem}")
    };
    let mut found = Vec::new();
    for at in words(&source.code, "mod") {
        let rest = source.code[at + 3..].trim_start();
        let name: String = rest
            .chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect();
        if name.is_empty() || !rest[name.len()..].trim_start().starts_with(';') {
            continue;
        }
        found.extend([
            format!("{children}/{name}.rs"),
            format!("{children}/{name}/mod.rs"),
        ]);
    }
    found
}

/// Whether Cargo compiles a file as a crate root. That includes each file directly in a tests or benches directory.
fn is_crate_root(path: &str) -> bool {
    let (dir, file) = path.rsplit_once('/').unwrap_or(("", path));
    let crates = [
        "src/main.rs",
        "src/lib.rs",
        "src/client/lib.rs",
        "src/node/lib.rs",
        "engine/lib.rs",
        "engine/kernels/lib.rs",
        "raft/lib.rs",
        "s3/lib.rs",
        "tests/fuzz/lib.rs",
    ];
    crates.contains(&path)
        || path == "src/build.rs"
        || matches!(dir, "tests" | "benches" | "src/bin" | "examples")
        || dir.ends_with("/benches")
        || (dir.ends_with("/tests") && !dir.starts_with("src") && dir.matches('/').count() == 1)
        || dir.ends_with("/fuzz_targets")
        || (["tests/", "s3/tests/", "perf/"]
            .iter()
            .any(|top| dir.starts_with(top))
            && file == "main.rs")
}

fn unreachable_files(sources: &[Source]) -> Vec<String> {
    let declared: BTreeSet<String> = sources.iter().flat_map(declared_files).collect();
    let unused = |s: &&Source| !is_crate_root(&s.path) && !declared.contains(&s.path);
    sources
        .iter()
        .filter(unused)
        .map(|s| format!("{}: no `mod` declares it", s.path))
        .collect()
}

/// Reports directories whose last component, with a slash, is missing from the code map. The subdirectories for fuzz
/// seeds and SDKs are covered by their parents.
fn unmapped_dirs(map: &str, dirs: &BTreeSet<String>) -> Vec<String> {
    let named = |dir: &&String| {
        let name = dir.rsplit('/').next().unwrap();
        let by_their_parent = ["tests/fuzz/corpus/", "tests/compat/sdk/"];
        dir.split('/').skip(1).any(|name| name == "tests")
            || dir.starts_with("tests/repo/")
            || by_their_parent.iter().any(|parent| dir.starts_with(parent))
            || !words(map, &format!("{name}/")).is_empty()
    };
    let report = |dir: &String| {
        format!("{dir}/: the code map in docs/explanation/architecture.md does not name it")
    };
    dirs.iter().filter(|f| !named(f)).map(report).collect()
}

fn assert_none(found: Vec<String>) {
    assert!(
        found.is_empty(),
        "{} found:\n{}",
        found.len(),
        found.join("\n")
    );
}

fn check_all(detector: fn(&Source) -> Vec<String>) {
    let sources = rust_sources();
    assert!(
        sources.len() > 3,
        "the sources were not found below {}",
        root().display()
    );
    assert_none(sources.iter().flat_map(detector).collect());
}

#[test]
fn no_file_is_too_long() {
    check_all(long_file);
}

#[test]
fn imports_go_one_way() {
    check_all(wrong_imports);
}

#[test]
fn unsafe_is_only_in_allowed_modules() {
    check_all(unsafe_out_of_place);
}

#[test]
fn every_file_is_used() {
    assert_none(unreachable_files(&rust_sources()));
}

#[test]
fn the_code_map_names_every_directory() {
    let document = std::fs::read_to_string(root().join("docs/explanation/architecture.md"))
        .expect("the document is missing");
    let (_, map) = document
        .split_once("## Code map")
        .expect("the document has a code map");
    let dirs = all_files()
        .iter()
        // A module with only its tests beside it counts as a file.
        .filter(|p| !p.ends_with("tests.rs") && !p.ends_with("mod.rs"))
        .filter_map(|p| relative(p).rsplit_once('/').map(|(f, _)| f.to_owned()))
        .collect();
    assert_none(unmapped_dirs(map, &dirs));
}

#[test]
fn no_file_contains_a_machine_specific_path() {
    let mut found = Vec::new();
    for path in all_files() {
        if let Ok(text) = std::fs::read_to_string(&path) {
            found.extend(machine_paths(&relative(&path), &text));
        }
    }
    assert_none(found);
}

/// Tests of the detectors.
mod detectors {
    use super::*;

    fn count(detector: fn(&Source) -> Vec<String>, path: &str, text: &str) -> usize {
        detector(&Source::new(path, text)).len()
    }

    #[test]
    fn blank_comments_strings_and_characters_but_not_lifetimes() {
        let text =
            "a /* b /* c */ d */ e // f\n\"g\\\"h\" 'i' '\\'' &'j k r#\"l\"m\"# b\"n\" 'é' o";
        let code = blank_comments_and_literals(text);
        let left: Vec<&str> = code.split_whitespace().collect();
        assert_eq!(left, ["a", "e", "&'j", "k", "b", "o"]);
        assert_eq!(code.lines().count(), 2);
    }

    #[test]
    fn detect_long_files() {
        assert_eq!(count(long_file, "a.rs", &"// why\nx\n\n".repeat(800)), 0);
        assert_eq!(count(long_file, "a.rs", &"x\n".repeat(801)), 1);
    }

    #[test]
    fn detect_imports_against_the_layering() {
        for (path, text) in [
            ("engine/a.rs", "use raft::state::command;"),
            ("engine/a.rs", "fn f() { s3::x() }"),
            ("engine/io/mod.rs", "use io_uring::IoUring;"),
            ("raft/a.rs", "use engine::segment::Log;"),
            ("raft/a.rs", "use engine::{io::File, write};"),
            ("raft/a.rs", "use s3::op;"),
            ("s3/a.rs", "use openraft::Raft;"),
            ("s3/a.rs", "use io_uring::IoUring;"),
            ("src/a.rs", "let x = fjall::open();"),
        ] {
            assert_eq!(count(wrong_imports, path, text), 1, "{path}: {text}");
        }
        for (path, text) in [
            ("engine/io/native/ring.rs", "use io_uring::IoUring;"),
            (
                "engine/a.rs",
                "// raft::x is not ours\nlet s = \"openraft\";",
            ),
            (
                "raft/a.rs",
                "use engine::{io::{File, Task}, ids};\nuse openraft::Raft;",
            ),
            (
                "s3/a.rs",
                "use engine::blob::write;\nuse raft::state::command;\nuse crate::raft::x;",
            ),
        ] {
            assert_eq!(count(wrong_imports, path, text), 0, "{path}: {text}");
        }
    }

    #[test]
    fn detect_unsafe_out_of_place() {
        for (path, text, expected) in [
            ("s3/a.rs", "fn f() { unsafe { g() } }", 1),
            ("s3/a.rs", "#![forbid(unsafe_code)] // unsafe", 0),
            ("engine/buf/a.rs", "fn f() { unsafe { g() } }", 0),
        ] {
            assert_eq!(count(unsafe_out_of_place, path, text), expected, "{text}");
        }
    }

    #[test]
    fn detect_undeclared_files() {
        let tree = |extra: &str| {
            vec![
                Source::new("engine/lib.rs", &format!("mod a;\npub mod b; {extra}")),
                Source::new("engine/a.rs", "#[cfg(test)]\nmod tests;\nmod inner;"),
                Source::new("engine/a/tests.rs", ""),
                Source::new("engine/a/inner.rs", ""),
                Source::new("engine/b/mod.rs", "mod inline { }"),
                Source::new("engine/c.rs", ""),
                Source::new("tests/cli.rs", ""),
            ]
        };
        assert_eq!(unreachable_files(&tree("")).len(), 1);
        assert_eq!(unreachable_files(&tree("mod c;")).len(), 0);
        assert_eq!(unreachable_files(&tree("// mod c;")).len(), 1);
    }

    #[test]
    fn detect_unmapped_directories_and_machine_paths() {
        let dirs = ["engine", "engine/io", "perf"].map(str::to_owned).into();
        assert_eq!(unmapped_dirs("`engine/` with `io/`; perf", &dirs).len(), 1);
        assert_eq!(unmapped_dirs("engine/ io/ and perf/run", &dirs).len(), 0);
        assert_eq!(
            unmapped_dirs("", &["tests/fuzz/corpus/range".to_owned()].into()).len(),
            0
        );
        assert_eq!(
            unmapped_dirs("", &["tests/fuzz/corpus".to_owned()].into()).len(),
            1
        );
        assert_eq!(
            machine_paths("a.md", &format!("ok\nsee {}x", concat!("/wo", "rk/"))).len(),
            1
        );
        assert_eq!(machine_paths("a.md", "see target/ and ../work").len(), 0);
    }
}
