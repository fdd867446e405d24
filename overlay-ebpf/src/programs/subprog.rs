//! Argument and result types of global BPF functions.
//!
//! A function that is `extern "C"` and has an unmangled name is global. The verifier checks it
//! once, independently of its callers, which keeps the number of verified paths small. In return,
//! Linux 6.1 restricts its BTF signature:
//!
//! - The result must be an integer or a fieldless enum. A newtype is a struct in BTF, so the
//!   function returns the newtype's field, and an inlined wrapper converts it back.
//! - A pointer argument other than the context counts as possibly null, so the function must check
//!   it. It cannot be the key of a map lookup, so the function must copy a key to its own stack.
//!
//! Every global function has a stack frame of its own. The frames of
//! one call chain share 512 bytes, and the deepest chains use most of them. A chain has at most
//! eight frames.
//!
//! Every function must be global or inlined, which a test checks. Linux 6.1 can delete a live branch
//! after a call of any other function. When its verifier prunes a path inside the callee, it traces the
//! caller's registers through the callee's instructions (`propagate_precision` in
//! kernel/bpf/verifier.c), and forgets that their values matter. It then skips the paths on which those
//! values differ, and removes the code that only they reach.
//!
//! The verifier follows every iteration of a loop, once for each state in which the loop can start.
//! A long loop should therefore only call a global function, and few branches should precede it.
//! `bpf_loop` is not an option, because it needs the JIT compiler.
//!
//! [`Bool`] and [`Status`] are converted from `bool` by `transmute`. With `if`, LLVM generates more
//! instructions and uses more stack.

use core::{arch::asm, mem::transmute};

/// A `bool` that is returned as a 32-bit integer.
#[derive(Clone, Copy)]
#[repr(i32)]
pub enum Bool {
    False = 0,
    True = 1,
}

impl Bool {
    #[inline(always)]
    pub const fn is_true(self) -> bool {
        self as i32 != 0
    }
}

impl From<bool> for Bool {
    #[inline(always)]
    fn from(value: bool) -> Self {
        // SAFETY: 0 and 1 are the discriminants of the two variants.
        unsafe { transmute::<i32, Self>(value as i32) }
    }
}

/// The result of a global function that can fail.
#[derive(Clone, Copy)]
#[repr(i32)]
pub enum Status {
    Failed = 0,
    Ok = 1,
}

impl Status {
    #[inline(always)]
    pub const fn ok_if(succeeded: bool) -> Self {
        // SAFETY: 0 and 1 are the discriminants of the two variants.
        unsafe { transmute::<i32, Self>(succeeded as i32) }
    }

    #[inline(always)]
    pub const fn is_ok(self) -> bool {
        self as i32 != 0
    }
}

/// The result of a global function that has nothing to report. BTF `void` is not allowed.
#[repr(i32)]
pub enum Unit {
    Unit = 0,
}

/// Whether every target of a broadcast or multicast frame got a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum Replication {
    Complete = 0,
    Incomplete = 1,
}

impl Replication {
    #[inline(always)]
    pub const fn incomplete_if(failed: bool) -> Self {
        if failed {
            Self::Incomplete
        } else {
            Self::Complete
        }
    }
}

/// An `Option` of a TC verdict in one integer. Negative values mean `None`.
#[derive(Clone, Copy)]
pub struct OptionalVerdict(pub i32);

impl OptionalVerdict {
    pub const NONE: Self = Self(-1);

    #[inline(always)]
    pub fn get(self) -> Option<i32> {
        (self.0 >= 0).then_some(self.0)
    }
}

/// Converts a global function's pointer argument to a reference, with the null check that the
/// verifier requires.
#[inline(always)]
pub fn scratch_mut<'a, T>(pointer: *mut T) -> Option<&'a mut T> {
    // SAFETY: callers pass a pointer into their stack or this CPU's entry of a per-CPU map, and do
    // not access the value during the call.
    unsafe { pointer.as_mut() }
}

/// Like [`scratch_mut`], for an argument that the function only reads.
#[inline(always)]
pub fn argument<'a, T>(pointer: *const T) -> Option<&'a T> {
    // SAFETY: callers pass a reference, which is valid during the call.
    unsafe { pointer.as_ref() }
}

/// Hides a value's origin from LLVM. Unlike `black_box`, it needs no stack.
#[inline(always)]
pub fn opaque(value: u64) -> u64 {
    let copy;
    // Empty assembly would give one instruction two line records, which the kernel rejects.
    // SAFETY: the assembly only copies a register.
    unsafe { asm!("{} = {}", lateout(reg) copy, in(reg) value, options(pure, nomem, nostack)) };
    copy
}

/// Iterates over `0..count` in a loop that LLVM cannot unroll. The time to load a program grows with
/// its size.
#[inline(always)]
pub fn without_unrolling(count: u32) -> impl Iterator<Item = u32> {
    (0..opaque(u64::from(count))).map(|index| index as u32)
}
