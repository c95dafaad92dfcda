//! The only source of randomness in kfs: for keys, nonces, ids, OPAQUE and HPKE.
//!
//! The bytes come from the kernel. No other module may draw random numbers, so that the feature `simulation` can
//! substitute a seeded generator.

use opaque_ke::rand;
use std::convert::Infallible;

/// Fills `bytes` at random.
pub fn fill(bytes: &mut [u8]) {
    #[cfg(feature = "simulation")]
    if crate::virtual_world::fill(bytes) {
        return;
    }
    getrandom::fill(bytes).expect("the kernel's random source does not fail once seeded");
}

/// Random bytes.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    fill(&mut bytes);
    bytes
}

/// Adapts [`fill`] to the random generator traits of other crates.
#[derive(Clone, Copy, Debug, Default)]
pub struct Source;

impl hpke::rand_core::TryRng for Source {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::from_le_bytes(random()))
    }
    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(u64::from_le_bytes(random()))
    }
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        fill(bytes);
        Ok(())
    }
}

impl hpke::rand_core::TryCryptoRng for Source {}

impl rand::RngCore for Source {
    fn next_u32(&mut self) -> u32 {
        u32::from_le_bytes(random())
    }
    fn next_u64(&mut self) -> u64 {
        u64::from_le_bytes(random())
    }
    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        fill(bytes);
    }
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand::Error> {
        fill(bytes);
        Ok(())
    }
}

impl rand::CryptoRng for Source {}
