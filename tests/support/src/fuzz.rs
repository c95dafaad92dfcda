//! Mutation fuzzing of kfs's own parsers. `KFS_FUZZ_SECONDS` and `KFS_FUZZ_SEED` replace the short, fixed run.

mod arbitrary;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

const DEFAULT_CASES: u64 = 1_000;

/// Length markers, extreme numbers and separators.
const TOKENS: [&[u8]; 16] = [
    b"\0\0\0\0",
    b"\xff\xff\xff\xff",
    b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\xdd\x7f\xff\xff\xff",
    b"\xc6\x7f\xff\xff\xff",
    b"\x91",
    b"\xc0",
    b"18446744073709551615",
    b"\xe2\x82\xac",
    b"\xff\xfe",
    b"\r",
    b"\n",
    b"\"",
    b"\\",
    b",",
    b"=",
];

/// The choices of one case, which its seed determines.
pub struct Choices(blake3::OutputReader);

/// Runs `case` once for each seed. It returns whether the parser accepted the input.
pub fn run(name: &str, mut case: impl FnMut(&mut Choices) -> bool) {
    let setting = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a whole number"));
    let first_seed = setting("KFS_FUZZ_SEED").unwrap_or(0);
    let deadline = Instant::now() + Duration::from_secs(setting("KFS_FUZZ_SECONDS").unwrap_or(0));
    let (mut cases, mut accepted) = (0, 0);
    while cases < DEFAULT_CASES || Instant::now() < deadline {
        let seed = first_seed + cases;
        let mut choices = Choices(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof());
        let outcome = catch_unwind(AssertUnwindSafe(|| case(&mut choices)));
        accepted += u64::from(outcome.unwrap_or_else(|_| panic!("{name} failed; repeat it with KFS_FUZZ_SEED={seed}")));
        cases += 1;
    }
    println!("{name}: {cases} inputs, {accepted} accepted");
    assert!((cases / 50..cases).contains(&accepted), "{name} must see both valid and invalid inputs");
}

impl Choices {
    pub fn below(&mut self, bound: usize) -> usize {
        (self.bits() % bound as u64) as usize
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Small and extreme values are as likely as all others.
    pub fn number(&mut self) -> u64 {
        let bits = self.bits();
        self.pick(&[bits % 4, bits % 4096, bits, u64::MAX - bits % 2, 1 << (bits % 64)])
    }

    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.0.fill(&mut bytes);
        bytes
    }

    /// A copy with up to eight edits.
    pub fn mutate(&mut self, sample: &[u8]) -> Vec<u8> {
        let mut input = sample.to_vec();
        for _ in 0..self.pick(&[0, 1, 1, 1, 2, 2, 4, 8]) {
            let at = self.below(input.len() + 1);
            let (rest, token) = (&input[at..], self.pick(&TOKENS));
            let (removed, added) = match self.below(7) {
                0 => (1, vec![rest.first().unwrap_or(&0) ^ (1 << self.below(8))]),
                1 => (1, self.bytes(1)),
                2 => (token.len(), token.to_vec()),
                3 => (0, token.repeat(self.pick(&[1, 1, 2, 100]))),
                4 => (self.below(16), Vec::new()),
                5 => (0, sample.iter().skip(self.below(sample.len() + 1)).take(self.below(256)).copied().collect()),
                _ => (rest.len(), Vec::new()),
            };
            input.splice(at..input.len().min(at + removed), added);
        }
        input
    }

    fn bits(&mut self) -> u64 {
        let mut bytes = [0; 8];
        self.0.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}
