//! The source of random keys and nonces.

use rand::{rand_core::UnwrapErr, rngs::SysRng};

/// Reads the kernel's generator at every use. A generator with state in this process would repeat
/// its output after the host resumes from a memory snapshot.
pub type KernelRng = UnwrapErr<SysRng>;
