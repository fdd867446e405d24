//! Lets [`SplitMix64`] stand in for a cryptographic generator, so that the keys in the fuzzer's
//! seed inputs are reproducible.
//!
//! This file is separate from the harness because `overlay-ebpf` does not depend on `rand`.

use std::convert::Infallible;

use rand::{TryCryptoRng, TryRng};

use crate::harness::SplitMix64;

impl TryRng for SplitMix64 {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(Self::next_u64(self) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(Self::next_u64(self))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            let random = Self::next_u64(self).to_le_bytes();
            chunk.copy_from_slice(&random[..chunk.len()]);
        }
        Ok(())
    }
}

impl TryCryptoRng for SplitMix64 {}
