//! Clears, copies and compares memory in whole words.
//!
//! LLVM clears and copies weakly aligned data byte by byte. That would add hundreds of
//! instructions to every packet.

use core::{mem::MaybeUninit, ptr};

use overlay_ebpf::abi::{Ip, Peer, ids};

/// Fills `uninit` with zeros, and returns it as initialized.
///
/// # Safety
///
/// All-zero bytes must be a valid `T`.
#[inline(always)]
pub unsafe fn clear<T>(uninit: &mut MaybeUninit<T>) -> &mut T {
    const { assert!(size_of::<T>() % 4 == 0 && align_of::<T>() >= 4) };
    let start = uninit.as_mut_ptr().cast::<u32>();
    // SAFETY: the assertion above guarantees that `T` consists of aligned 4-byte words. The caller
    // guarantees that zeros are a valid `T`.
    unsafe {
        for word in 0..size_of::<T>() / 4 {
            ptr::write_volatile(start.add(word), 0);
        }
        uninit.assume_init_mut()
    }
}

/// Copies a value in 8-byte words, with one load per word.
#[inline(always)]
pub fn copy<T: Copy>(from: &T, to: &mut T) {
    const { assert!(size_of::<T>() % 8 == 0 && align_of::<T>() == 8) };
    let (from, to) = (
        ptr::from_ref(from).cast::<u64>(),
        ptr::from_mut(to).cast::<u64>(),
    );
    for word in 0..size_of::<T>() / 8 {
        // SAFETY: the assertion above guarantees that both values consist of aligned 8-byte words.
        unsafe { ptr::write_volatile(to.add(word), ptr::read_volatile(from.add(word))) };
    }
}

/// Compares two 16-byte values as two words each, with a single branch.
#[inline(always)]
pub fn equal<T: Copy>(one: &T, other: &T) -> bool {
    const { assert!(size_of::<T>() == 16 && align_of::<T>() == 8) };
    // SAFETY: the assertion above guarantees that both values consist of two aligned 8-byte words.
    let ([a, b], [c, d]): ([u64; 2], [u64; 2]) =
        unsafe { (*ptr::from_ref(one).cast(), *ptr::from_ref(other).cast()) };
    (a ^ c) | (b ^ d) == 0
}

/// Views a peer as six words: the TX state, the remote VTEP (two words), the local VTEP (two
/// words), and the underlay device with its MTU.
#[inline(always)]
pub fn of_peer(peer: &Peer) -> &[u64; 6] {
    const { assert!(size_of::<Peer>() == 48 && align_of::<Peer>() == 8) };
    // SAFETY: the assertion above checks the size and alignment, and `Peer` has no uninitialized
    // bytes.
    unsafe { &*ptr::from_ref(peer).cast() }
}

/// Whether a peer's VTEP is an IPv4 address. This is [`ids::is_mapped`] with a single comparison.
/// With one comparison per byte, the verifier would check the rest of the program once for each.
#[inline(always)]
pub fn has_ipv4_vtep(peer: &Peer) -> bool {
    let &[_, high, low, ..] = of_peer(peer);
    let prefix = u32::from_ne_bytes([0, 0, 0xff, 0xff]);
    high | u64::from(first_four_bytes(low) ^ prefix) == 0
}

/// Returns the four bytes of `word` that have the lowest addresses in memory.
#[inline(always)]
const fn first_four_bytes(word: u64) -> u32 {
    if cfg!(target_endian = "little") {
        word as u32
    } else {
        (word >> 32) as u32
    }
}

/// Builds an IPv4-mapped address. The result is aligned, so that its prefix takes two stores.
#[inline(always)]
pub const fn mapped(address: [u8; 4]) -> Ip {
    Ip {
        bytes: ids::mapped(address),
    }
}
