//! Conventions of global BPF functions.

/// What a function of its own is given by a pointer, which the verifier takes for one that may be null.
#[inline(always)]
pub fn scratch_mut<'a, T>(pointer: *mut T) -> Option<&'a mut T> {
    // SAFETY: callers pass this processor's entry of `translation`, and do not use it during the call.
    unsafe { pointer.as_mut() }
}
