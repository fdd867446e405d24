//! An assertion for failures that must never be retried as flaky, because a busy machine cannot
//! cause them.

/// Like `anyhow::ensure!`, for the guarantees that apply to every frame: no cleartext leak, no loss
/// and no nonce reuse. `cargo xtask test` does not retry a test whose failure message has this
/// macro's prefix.
#[macro_export]
macro_rules! ensure_invariant {
    ($holds:expr, $($words:tt)+) => {
        ::anyhow::ensure!($holds, "PROMISE BROKEN: {}", format_args!($($words)+))
    };
}
