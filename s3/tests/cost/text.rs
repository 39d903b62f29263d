//! Generates hostile text: a few pieces of a grammar, repeated or nested until the text has a given
//! size.

/// A small deterministic generator (SplitMix64).
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Joins one to three of the pieces.
    fn unit(&mut self, pieces: &[&str]) -> String {
        let count = self.pick(&[1, 1, 2, 3]);
        (0..count).map(|_| self.pick(pieces)).collect()
    }

    /// Repeats a unit of `pieces` to fill about `bytes`. The text may end differently, as a search
    /// for its end would fear.
    pub fn repeated(&mut self, pieces: &[&str], bytes: usize) -> String {
        let unit = self.unit(pieces);
        let end = if self.one_in(3) {
            self.pick(pieces)
        } else {
            ""
        };
        fill(&unit, bytes) + end
    }

    /// Returns items that fill about `bytes` together: very many short ones, or just as many long
    /// ones as a limit might allow. They are equal, or differ only at their ends.
    pub fn items(&mut self, pieces: &[&str], bytes: usize, count_max: usize) -> Vec<String> {
        let unit = self.unit(pieces);
        let are_distinct = !self.one_in(3);
        let shortest = unit.len() + if are_distinct { 5 } else { 1 };
        let count = self
            .pick(&[9, 90, 240, usize::MAX, usize::MAX])
            .min(count_max)
            .min(bytes / shortest)
            .max(1);
        let stem = fill(&unit, (bytes / count).saturating_sub(5));
        (0..count)
            .map(|number| {
                if are_distinct {
                    format!("{stem}{number:04x}")
                } else {
                    stem.clone()
                }
            })
            .collect()
    }

    /// Nests one of the pairs of brackets, and repeats that to fill about `bytes`.
    pub fn nested(&mut self, brackets: &[(&str, &str)], separator: &str, bytes: usize) -> String {
        let (open, close) = self.pick(brackets);
        let depth = self
            .pick(&[1, 6, 100, usize::MAX])
            .min(bytes / (open.len() + close.len()))
            .max(1);
        let unit = open.repeat(depth) + &close.repeat(depth);
        vec![unit.as_str(); (bytes / (unit.len() + separator.len())).max(1)].join(separator)
    }
}

/// Repeats `unit` as often as fits into `bytes`, and at least once.
pub fn fill(unit: &str, bytes: usize) -> String {
    unit.repeat((bytes / unit.len()).max(1))
}

/// Encodes text as ISO 8859-1, so that `ÿ` stands for a byte that is not UTF-8.
pub fn to_bytes(text: &str) -> Vec<u8> {
    text.chars().map(|character| character as u8).collect()
}
