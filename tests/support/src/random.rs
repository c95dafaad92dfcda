//! Seeded numbers and file contents.

/// Numbers that look random (SplitMix64).
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Below `bound`, which is not 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }

    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len + 8);
        while bytes.len() < len {
            bytes.extend_from_slice(&self.number().to_le_bytes());
        }
        bytes.truncate(len);
        bytes
    }

    /// Lines of words, which compress about as well as source code.
    pub fn text(&mut self, len: usize) -> Vec<u8> {
        const WORDS: [&str; 12] =
            ["let ", "mut ", "position", "fn ", "(self", ") {\n", "    ", "return ", ";\n", "}\n", "// why ", "chunk"];
        let mut text = Vec::with_capacity(len + 8);
        while text.len() < len {
            text.extend_from_slice(WORDS[self.below(WORDS.len() as u64) as usize].as_bytes());
            if self.below(4) == 0 {
                text.extend_from_slice(self.below(100_000).to_string().as_bytes());
            }
        }
        text.truncate(len);
        text
    }

    /// Mostly small, some large: how source trees are.
    pub fn size(&mut self) -> usize {
        match self.below(200) {
            0 => self.below(3 << 20) as usize,
            1..=12 => self.below(200 << 10) as usize,
            13..=80 => self.below(24 << 10) as usize,
            81..=90 => 0,
            _ => self.below(4 << 10) as usize,
        }
    }
}
