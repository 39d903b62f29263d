//! Keeps the generated pages of the book current. Only tests use it.

use std::path::Path;

const COMMAND: &str = "HAMSTER_UPDATE_DOCS=1 cargo test --lib reference";

/// Fails unless the file at `path`, relative to the repository, holds `page`. With
/// `HAMSTER_UPDATE_DOCS` set, writes the file instead.
pub fn assert_current(path: &str, page: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path);
    let wanted = format!("<!-- Do not edit this page. It is written by: {COMMAND} -->\n\n{page}");

    if std::env::var_os("HAMSTER_UPDATE_DOCS").is_some() {
        std::fs::write(&file, &wanted).expect(path);
    }

    let written = std::fs::read_to_string(&file).expect(path);
    assert!(written == wanted, "{path} is out of date: run `{COMMAND}`");
}

/// Escapes the characters that Markdown would treat as markup, except within backticks.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in text.chars() {
        if character == '`' {
            is_code = !is_code;
        }
        if character == '|' || (!is_code && "<*[".contains(character)) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
