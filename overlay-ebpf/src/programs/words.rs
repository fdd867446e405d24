//! Memory written word by word.
//!
//! What has no alignment to speak of, LLVM clears and copies by a call that goes byte by byte, five to
//! eight instructions for each: for every packet, hundreds.

use core::{hint::black_box, mem::MaybeUninit, ptr};

use overlay_ebpf::abi::{Peer, ids};

/// Clears `uninit`.
///
/// # Safety
///
/// Zeros must be a valid `T`.
#[inline(always)]
pub unsafe fn clear<T>(uninit: &mut MaybeUninit<T>) -> &mut T {
    const { assert!(size_of::<T>() % 4 == 0 && align_of::<T>() >= 4) };
    let start = uninit.as_mut_ptr().cast::<u32>();
    // SAFETY: that many words fit and are aligned; the caller vouches for the value.
    unsafe {
        for word in 0..size_of::<T>() / 4 {
            ptr::write_volatile(start.add(word), 0);
        }
        uninit.assume_init_mut()
    }
}

/// Copies a value in words of eight bytes, each by one load.
#[inline(always)]
pub fn copy<T: Copy>(from: &T, to: &mut T) {
    const { assert!(size_of::<T>() % 8 == 0 && align_of::<T>() == 8) };
    let (from, to) = (
        ptr::from_ref(from).cast::<u64>(),
        ptr::from_mut(to).cast::<u64>(),
    );
    for word in 0..size_of::<T>() / 8 {
        // SAFETY: that many words belong to both, and are aligned.
        unsafe { ptr::write_volatile(to.add(word), ptr::read_volatile(from.add(word))) };
    }
}

/// `==` of two values of two words.
#[inline(always)]
pub fn equal<T: Copy>(one: &T, other: &T) -> bool {
    const { assert!(size_of::<T>() == 16 && align_of::<T>() == 8) };
    // SAFETY: two words belong to both, and are aligned.
    let ([a, b], [c, d]): ([u64; 2], [u64; 2]) =
        unsafe { (*ptr::from_ref(one).cast(), *ptr::from_ref(other).cast()) };
    (a ^ c) | (b ^ d) == 0
}

/// A peer's entry in words: the state of sending, its VTEP and ours in two each, device and MTU.
#[inline(always)]
pub fn of_peer(peer: &Peer) -> &[u64; 6] {
    const { assert!(size_of::<Peer>() == 48 && align_of::<Peer>() == 8) };
    // SAFETY: the words are the value's own bytes, of which all are initialized.
    unsafe { &*ptr::from_ref(peer).cast() }
}

/// Whether a peer's VTEP is an IPv4 address: [`ids::is_mapped`], by one comparison. Of one for each byte the verifier
/// would follow what comes after each.
#[inline(always)]
pub fn has_ipv4_vtep(peer: &Peer) -> bool {
    let &[_, high, low, ..] = of_peer(peer);
    let prefix = u32::from_ne_bytes([0, 0, 0xff, 0xff]);
    high | u64::from(first_four_bytes(low) ^ prefix) == 0
}

/// The four bytes of a word that come first in memory.
#[inline(always)]
const fn first_four_bytes(word: u64) -> u32 {
    if cfg!(target_endian = "little") {
        word as u32
    } else {
        (word >> 32) as u32
    }
}

/// [`ids::mapped`]. The zeros are of a value that LLVM does not see, or it would clear them by a call.
#[inline(always)]
pub fn mapped([a, b, c, d]: [u8; 4]) -> [u8; 16] {
    const _: () = assert!(matches!(
        ids::mapped([1, 2, 3, 4]),
        [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 1, 2, 3, 4]
    ));
    let zero = black_box(0_u16).to_ne_bytes();
    let [z, y] = zero;
    [z, y, z, y, z, y, z, y, z, y, 0xff, 0xff, a, b, c, d]
}
