//! Checks the width of lines. rustfmt and ruff wrap code, but leave comments, strings and macros alone.

use super::{all_files, assert_none, relative};

const COLUMNS_MAX: usize = 120;
/// A word of this length, such as a link, may not fit into a line together with its context.
const UNBREAKABLE_COLUMNS: usize = 70;
const CHECKED_EXTENSIONS: [&str; 4] = [".rs", ".py", ".js", ".md"];
/// These pages are generated, with one line for each paragraph.
const GENERATED: [&str; 2] = ["docs/reference/commands.md", "docs/reference/metrics.md"];
/// These files hold a table as the arguments of a macro, with one line for each row. Their comments are checked.
const MACRO_TABLES: [&str; 3] = [
    "raft/state/command/table.rs",
    "s3/operation.rs",
    "src/node/admin/api.rs",
];

/// Reports the lines that are too wide. Tables, code blocks and lines with a very long word are exempt.
fn wide_lines(path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut is_in_code_block = false;
    for (number, line) in (1..).zip(text.lines()) {
        let content = line.trim_start().trim_start_matches(['/', '!', ' ']);
        if content.starts_with("```") {
            is_in_code_block = !is_in_code_block;
        }

        let is_comment = line.trim_start().starts_with("//");
        let is_row = content.starts_with('|') || (MACRO_TABLES.contains(&path) && !is_comment);
        let is_unbreakable = line
            .split_whitespace()
            .any(|word| word.len() >= UNBREAKABLE_COLUMNS);
        let columns = line.chars().count();
        if columns > COLUMNS_MAX && !is_in_code_block && !is_row && !is_unbreakable {
            found.push(format!(
                "{path}:{number}: {columns} columns, more than {COLUMNS_MAX}"
            ));
        }
    }
    found
}

#[test]
fn no_line_is_too_wide() {
    let mut found = Vec::new();
    for file in all_files() {
        let path = relative(&file);
        let is_checked = CHECKED_EXTENSIONS.iter().any(|end| path.ends_with(end));
        if is_checked && !GENERATED.contains(&path.as_str()) && !path.contains("node_modules/") {
            found.extend(wide_lines(&path, &std::fs::read_to_string(&file).unwrap()));
        }
    }
    assert_none(found);
}

#[test]
fn wide_lines_are_detected_except_in_tables_and_code_blocks() {
    let count = |path: &str, text: &str| wide_lines(path, text).len();
    let full = "été ".repeat(30);

    assert_eq!(count("a.md", &full), 0);
    assert_eq!(count("a.md", &format!("{full}x")), 1);
    assert_eq!(count("a.rs", &format!("//! | {full} |")), 0);
    assert_eq!(count("a.md", &format!("```\n{full}x\n```\n{full}x")), 1);
    assert_eq!(count("a.md", &format!("{full}{}", "x".repeat(70))), 0);
    assert_eq!(count("s3/operation.rs", &format!("{full}x\n// {full}")), 1);
}
