//! Serves the runbooks of the alerts, so that the link in an alert works without a public site.
//!
//! The page is `docs/reference/alerts.md`, which may use only headings, paragraphs, lists, code spans, bold text and
//! links. The result needs no other file, so it can be saved and served by Prometheus or any web server.

use std::sync::LazyLock;

use axum::response::Html;
use quick_xml::escape::partial_escape;

/// The page has the same path in Prometheus, which serves its console templates under `/consoles/`.
pub(super) const PATH: &str = "/consoles/hamster.html";

const SOURCE: &str = include_str!("../../docs/reference/alerts.md");
const HEAD: &str = "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
    <meta name=\"viewport\" content=\"width=device-width\">\n<title>Hamster's runbooks</title>\n\
    <style>body { max-width: 48em; margin: auto; padding: 1em 1em 80vh; font: 1em/1.5 sans-serif }</style>\n";

pub(super) async fn page() -> Html<&'static str> {
    static PAGE: LazyLock<String> = LazyLock::new(|| HEAD.to_owned() + &render(SOURCE));
    Html(PAGE.as_str())
}

fn render(markdown: &str) -> String {
    let escaped = partial_escape(markdown);
    let blocks = escaped.trim().split("\n\n");
    blocks.map(|text| block(text) + "\n").collect()
}

fn block(text: &str) -> String {
    let title = text.trim_start_matches('#');
    let level = text.len() - title.len();
    if level > 0 {
        let title = title.trim();
        let anchor = title.to_lowercase().replace(' ', "-");
        return format!("<h{level} id=\"{anchor}\">{title}</h{level}>");
    }

    let tag = match text.split_once(' ') {
        Some(("-", _)) => "ul",
        Some(("1.", _)) => "ol",
        _ => return format!("<p>{}</p>", spans(text)),
    };

    // An indented line continues its item.
    let mut items = String::new();
    for line in text.replace("\n ", " ").lines() {
        let (_marker, item) = line.split_once(' ').unwrap_or_default();
        items += &format!("<li>{}</li>", spans(item));
    }
    format!("<{tag}>{items}</{tag}>")
}

fn spans(text: &str) -> String {
    let text = enclose(text, "`", "code");
    links(&enclose(&text, "**", "strong"))
}

/// Puts the text between each pair of delimiters into an element.
fn enclose(text: &str, delimiter: &str, tag: &str) -> String {
    let mut html = String::new();
    for (position, part) in text.split(delimiter).enumerate() {
        if position % 2 == 0 {
            html += part;
        } else {
            html += &format!("<{tag}>{part}</{tag}>");
        }
    }
    html
}

/// Converts links. Only links to other runbooks stay links. The rest of the book is not served, so a link to it becomes
/// the path of its file.
fn links(mut text: &str) -> String {
    let mut html = String::new();
    while let Some((before, rest)) = text.split_once("](")
        && let Some((before, label)) = before.rsplit_once('[')
        && let Some((target, rest)) = rest.split_once(')')
    {
        html += before;
        html += &match target.strip_prefix("../") {
            Some(path) => format!("{label} <small>(docs/{path})</small>"),
            None if target.starts_with('#') => format!("<a href=\"{target}\">{label}</a>"),
            None => format!("{label} <small>(docs/reference/{target})</small>"),
        };
        text = rest;
    }
    html + text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_becomes_html_with_the_anchors_of_the_book() {
        let markdown = "### HamsterDown\n\n**Stop.** Run `a <b>`.\n\n\
            1. See [this](#x)\n   now.\n2. Or [that](../SUMMARY.md).\n";
        let expected = "<h3 id=\"hamsterdown\">HamsterDown</h3>\n\
            <p><strong>Stop.</strong> Run <code>a &lt;b&gt;</code>.</p>\n\
            <ol><li>See <a href=\"#x\">this</a>   now.</li><li>Or that <small>(docs/SUMMARY.md)</small>.</li></ol>\n";
        assert_eq!(render(markdown), expected);
    }

    /// Prometheus would take two braces for the beginning of a template action.
    #[test]
    fn the_runbooks_use_no_markup_that_is_left_unrendered() {
        let html = render(SOURCE);
        for markup in ["*", "`", "](", "|--", "\n- ", "{{", "<code></code>"] {
            assert!(!html.contains(markup), "{markup}");
        }
    }
}
