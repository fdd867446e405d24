//! Access to map values that several CPUs read and write.

use core::{
    intrinsics::{
        AtomicOrdering::{Relaxed, SeqCst},
        atomic_cxchg, atomic_xadd,
    },
    ptr,
};

/// Reads a word that other CPUs write, with a single load.
#[inline(always)]
pub fn load(word: &u64) -> u64 {
    // SAFETY: the pointer comes from a reference, so it is valid and aligned.
    unsafe { ptr::read_volatile(word) }
}

/// Writes a word that other CPUs read, with a single store.
#[inline(always)]
pub fn store(word: &mut u64, value: u64) {
    // SAFETY: the pointer comes from a reference, so it is valid and aligned.
    unsafe { ptr::write_volatile(word, value) }
}

/// Atomically replaces `old` with `new`, and returns whether `word` held `old`. Other CPUs see all
/// earlier writes before they see the new value.
#[inline(always)]
pub fn compare_and_swap(word: &mut u64, old: u64, new: u64) -> bool {
    // SAFETY: the pointer comes from a reference, so it is valid and aligned.
    unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, old, new).1 }
}

/// Atomically adds `amount`, modulo 2⁶⁴.
#[inline(always)]
pub fn add(counter: &mut u64, amount: u64) {
    // SAFETY: the pointer comes from a reference, so it is valid and aligned.
    unsafe { atomic_xadd::<u64, u64, { Relaxed }>(counter, amount) };
}
