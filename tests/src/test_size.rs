//! The size of tests that need no agent. Their programs include this file with `#[path]`.

/// Selects a number of hosts, seeds or inputs. `cargo xtask test --long` uses the `full` size.
pub fn sized<T>(default: T, full: T) -> T {
    match std::env::var_os("OVERLAY_FULL_SIZE") {
        Some(_) => full,
        None => default,
    }
}
