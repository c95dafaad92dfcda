//! Estimates how much content two files share, from a MinHash sample of their first bytes.

pub const SAMPLED_BYTES: usize = 16 << 10;
const SAMPLES: usize = 32;
/// A shingle is the last six bytes of a line so far.
const SHINGLE_MASK: u64 = (1 << 48) - 1;
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The lowest hashes of a file's shingles, sorted. The base stores them, so the hash function must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sketch(Vec<u32>);

impl Sketch {
    pub fn of(content: &[u8]) -> Sketch {
        let (mut lowest, mut shingle, mut limit) = (Vec::new(), 0, u32::MAX);
        for &byte in &content[..content.len().min(SAMPLED_BYTES)] {
            shingle = (shingle << 8 | byte as u64) & SHINGLE_MASK;
            let hash = ((shingle + 1).wrapping_mul(MULTIPLIER) >> 32) as u32;
            if hash <= limit
                && let Err(index) = lowest.binary_search(&hash)
            {
                lowest.truncate(SAMPLES - 1);
                lowest.insert(index, hash);
                limit = lowest.get(SAMPLES - 1).copied().unwrap_or(limit);
            }
            if byte == b'\n' {
                shingle = 0;
            }
        }
        Sketch(lowest)
    }

    pub fn decode(bytes: &[u8]) -> Sketch {
        Sketch(bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect())
    }

    pub fn encode(&self) -> Vec<u8> {
        self.0.iter().flat_map(|hash| hash.to_le_bytes()).collect()
    }

    pub fn samples(&self) -> &[u32] {
        &self.0
    }

    /// The percentage of common content, if it is at least half.
    pub fn similarity(&self, other: &Sketch) -> Option<usize> {
        let common = self.0.iter().filter(|hash| other.0.binary_search(hash).is_ok()).count();
        (200 * common).checked_div(self.0.len() + other.0.len()).filter(|percent| *percent >= 50)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_is_similar_and_another_file_is_not() {
        let is_similar = |one: &str, other: &str| {
            Sketch::decode(&Sketch::of(one.as_bytes()).encode()).similarity(&Sketch::of(other.as_bytes())).is_some()
        };
        let text = include_str!("../safety/guard.rs");
        assert!(is_similar(text, &format!("a new line\n{}", text.replace("burst", "series"))));
        assert!(is_similar("password=old\n", "password=new\n"));
        assert!(!is_similar(text, include_str!("../local/disk.rs")) && !is_similar("", ""));
    }
}
