//! Lays out paragraphs and tables within 100 columns.

/// The longest line, in characters.
pub const WIDTH: usize = 100;
/// The width of the labels in front of paragraphs.
const LABEL_WIDTH: usize = 10;

/// A page of terminal output.
#[derive(Default)]
pub struct Page {
    /// The text written so far.
    pub text: String,
}

impl Page {
    /// Writes a label and a wrapped paragraph. Only a word that is longer than a line is broken.
    pub fn paragraph(&mut self, label: &str, text: &str) {
        let mut label = label;
        for line in wrap(text, WIDTH - LABEL_WIDTH) {
            self.text
                .push_str(&format!("{label:<LABEL_WIDTH$}{line}\n"));
            label = "";
        }
    }

    /// Writes an empty line, then left-aligned columns two spaces apart. The widest columns are
    /// shortened to fit.
    pub fn table<const N: usize>(
        &mut self,
        heads: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let rows: Vec<[String; N]> = [heads.map(str::to_owned)].into_iter().chain(rows).collect();
        let mut widths = [0; N];
        for row in &rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        let gaps = 2 * (N - 1);
        while widths.iter().sum::<usize>() + gaps > WIDTH {
            if let Some(widest) = widths.iter_mut().max() {
                *widest -= 1;
            }
        }
        self.text.push('\n');
        for row in rows {
            let cells = row
                .iter()
                .zip(widths)
                .map(|(cell, width)| format!("{:<width$}", shorten(cell, width)));
            self.text
                .push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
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

/// Replaces the middle of a text that is too long by `~`. Names and paths tend to differ at their
/// ends.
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
