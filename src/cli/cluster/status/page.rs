//! Lays out paragraphs and tables within a number of columns, and colours them for a terminal.

use std::ops::Range;

use hamster_node::health::Severity;

/// The maximum width of a line, in characters.
pub const WIDTH: usize = 100;
/// The minimum width of a page, even in a narrower window.
const WIDTH_MIN: usize = 40;
/// The width of the labels in front of paragraphs.
const LABEL_WIDTH: usize = 10;

/// A page of terminal output.
pub struct Page {
    /// The text written so far.
    pub text: String,
    width: usize,
    /// The parts of the text that a terminal shows in the colour of a severity, in order.
    highlights: Vec<(Range<usize>, Severity)>,
}

impl Default for Page {
    fn default() -> Page {
        Page::with_width(WIDTH)
    }
}

impl Page {
    /// Creates a page for a window with this many columns.
    pub fn with_width(columns: usize) -> Page {
        Page {
            text: String::new(),
            width: columns.clamp(WIDTH_MIN, WIDTH),
            highlights: Vec::new(),
        }
    }

    /// Writes a label and a wrapped paragraph. Only a word that is longer than a line is broken.
    pub fn paragraph(&mut self, label: &str, text: &str) {
        self.hang(label, LABEL_WIDTH, text);
    }

    /// Writes a list item below a paragraph. Continuation lines are indented past `marker`.
    pub fn item(&mut self, marker: &str, text: &str) {
        let label = format!("{:LABEL_WIDTH$}{marker}", "");
        self.hang(&label, label.len() + 1, text);
    }

    fn hang(&mut self, mut label: &str, indent: usize, text: &str) {
        for line in wrap(text, self.width - indent) {
            self.text.push_str(&format!("{label:<indent$}{line}\n"));
            label = "";
        }
    }

    /// Highlights the first occurrence of `word` after the byte offset `start` in the colour of a severity.
    pub fn highlight(&mut self, start: usize, word: &str, severity: Severity) {
        if let Some(offset) = self.text[start..].find(word) {
            let start = start + offset;
            self.highlights.push((start..start + word.len(), severity));
        }
    }

    /// Returns the text with the escape sequences of its colours.
    pub fn coloured(&self) -> String {
        let mut coloured = String::new();
        let mut end = 0;
        for (range, severity) in &self.highlights {
            let colour = match severity {
                Severity::Ok => "32",
                Severity::Warn => "33",
                Severity::Error => "31",
            };
            coloured.push_str(&self.text[end..range.start]);
            coloured.push_str(&format!(
                "\x1b[1;{colour}m{}\x1b[0m",
                &self.text[range.clone()]
            ));
            end = range.end;
        }
        coloured + &self.text[end..]
    }

    /// Writes an empty line, then left-aligned columns two spaces apart. The widest columns are
    /// shortened to fit.
    pub fn table<const N: usize>(
        &mut self,
        heads: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        self.marked_table(heads, rows.into_iter().map(|row| (row, None)));
    }

    /// Like [`Page::table`], but each row that has a severity is highlighted in that severity's colour.
    pub fn marked_table<const N: usize>(
        &mut self,
        heads: [&str; N],
        rows: impl IntoIterator<Item = ([String; N], Option<Severity>)>,
    ) {
        let rows: Vec<_> = [(heads.map(str::to_owned), None)]
            .into_iter()
            .chain(rows)
            .collect();

        // Fit each column to its longest cell, and then narrow the widest columns until the table fits.
        let mut widths = [0; N];
        for (row, _) in &rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        let gaps = 2 * (N - 1);
        while widths.iter().sum::<usize>() + gaps > self.width {
            if let Some(widest) = widths.iter_mut().max() {
                *widest -= 1;
            }
        }

        self.text.push('\n');
        for (row, severity) in rows {
            let cells = row
                .iter()
                .zip(widths)
                .map(|(cell, width)| format!("{:<width$}", shorten(cell, width)));
            let start = self.text.len();
            self.text
                .push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
            if let Some(severity) = severity {
                self.highlights.push((start..self.text.len(), severity));
            }
            self.text.push('\n');
        }
    }
}

/// Breaks a text into lines of at most `width` characters. Returns at least one line.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = Vec::new();
    // Errors can quote object keys, whose control characters must not reach the terminal.
    let words = text.split(|character: char| character == ' ' || character.is_control());
    for word in words {
        let word: Vec<char> = word.chars().collect();
        for piece in word.chunks(width) {
            if !line.is_empty() && line.len() + 1 + piece.len() > width {
                lines.push(line.drain(..).collect());
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line.extend_from_slice(piece);
        }
    }
    lines.push(line.into_iter().collect());
    lines
}

/// Replaces the middle of an overlong text with `~`. Both ends are kept, because names and paths tend to differ there.
fn shorten(text: &str, width: usize) -> String {
    let characters: Vec<char> = text.chars().collect();
    if characters.len() <= width {
        return text.to_owned();
    }

    let head = width.saturating_sub(1) / 2;
    let tail = width / 2;
    characters[..head]
        .iter()
        .chain(&['~'])
        .chain(&characters[characters.len() - tail..])
        .collect()
}
