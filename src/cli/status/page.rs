//! Lays out paragraphs and tables within 100 columns.

/// The longest line, in characters.
pub const WIDTH: usize = 100;
/// The width of the labels in front of paragraphs.
const LABEL_WIDTH: usize = 10;

/// Text that is being written.
#[derive(Default)]
pub struct Page(pub String);

impl Page {
    /// Writes a label and a wrapped paragraph. Only a word that is longer than a line is broken.
    pub fn paragraph(&mut self, label: &str, text: &str) {
        const ROOM: usize = WIDTH - LABEL_WIDTH;
        let mut line = Vec::new();
        let mut label = label;
        let mut flush = |line: &mut Vec<char>| {
            let text: String = line.drain(..).collect();
            self.0.push_str(&format!(
                "{:<LABEL_WIDTH$}{text}\n",
                std::mem::take(&mut label)
            ));
        };
        // Errors can quote object keys, whose control characters must not reach the terminal.
        for word in text
            .split(|it: char| it == ' ' || it.is_control())
            .filter(|word| !word.is_empty())
        {
            for piece in word.chars().collect::<Vec<_>>().chunks(ROOM) {
                if !line.is_empty() && line.len() + 1 + piece.len() > ROOM {
                    flush(&mut line);
                }
                line.extend((!line.is_empty()).then_some(' '));
                line.extend(piece);
            }
        }
        flush(&mut line);
    }

    /// Writes an empty line, then left-aligned columns two spaces apart. The widest columns are shortened to fit.
    pub fn table<const N: usize>(
        &mut self,
        heads: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let rows: Vec<[String; N]> = [heads.map(str::to_owned)].into_iter().chain(rows).collect();
        let mut widths: [usize; N] = std::array::from_fn(|at| {
            rows.iter()
                .map(|row| row[at].chars().count())
                .max()
                .unwrap_or_default()
        });
        while widths.iter().sum::<usize>() + 2 * (N - 1) > WIDTH {
            widths
                .iter_mut()
                .max()
                .into_iter()
                .for_each(|widest| *widest -= 1);
        }
        self.0.push('\n');
        for row in rows {
            let cells = row
                .iter()
                .zip(widths)
                .map(|(cell, width)| format!("{:<width$}", shorten(cell, width)));
            self.0
                .push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
            self.0.push('\n');
        }
    }
}

/// Replaces the middle of a text that is too long by `~`. Names and paths tend to differ at their ends.
fn shorten(text: &str, width: usize) -> String {
    let all: Vec<char> = text.chars().collect();
    if all.len() <= width {
        return text.to_owned();
    }
    let head = width.saturating_sub(1) / 2;
    let tail = width / 2;
    all[..head]
        .iter()
        .chain(&['~'])
        .chain(&all[all.len() - tail..])
        .collect()
}
