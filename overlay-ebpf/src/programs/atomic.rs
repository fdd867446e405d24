//! Access to map values that several CPUs read and write.

use core::{
    arch::asm,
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

/// Like [`load`], but also returns a 0 that the CPU computes from the word. A read whose address
/// includes that 0 cannot precede this one, even on arm64. This address dependency replaces a
/// load-acquire, which BPF lacks before Linux 6.15.
///
/// The verifier knows that the number is 0, but neither it nor the JIT compiler removes the
/// instructions.
#[inline(always)]
pub fn load_with_dependency(word: &u64) -> (u64, usize) {
    let (value, zero);
    // SAFETY: the pointer comes from a reference, so it is valid and aligned. The assembly only
    // reads that word.
    unsafe {
        asm!(
            "{value} = *(u64 *)({word} + 0)",
            "{zero} = {value}",
            "{zero} &= 0",
            word = in(reg) ptr::from_ref(word),
            value = lateout(reg) value,
            zero = lateout(reg) zero,
            options(readonly, nostack),
        );
    }
    (value, zero)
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
