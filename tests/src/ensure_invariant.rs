//! Failures that a busy machine does not excuse.

/// As `anyhow::ensure!`, for what is promised of every single frame: that it does not leak, is not lost, and that its
/// nonce is new. `cargo xtask test` gives a test no second run after a message that begins so.
#[macro_export]
macro_rules! ensure_invariant {
    ($holds:expr, $($words:tt)+) => {
        ::anyhow::ensure!($holds, "PROMISE BROKEN: {}", format_args!($($words)+))
    };
}
