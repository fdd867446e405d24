//! Names the files that make up a built user-mode kernel.

/// Name of the kernel's executable in a cache entry and in an archive.
pub const KERNEL_FILE: &str = "linux";
/// Name of the directory with the kernel's modules.
pub const MODULES_DIR: &str = "modules";
/// Name of the file in a cache entry that records the source package and the recipe's hash.
pub const ORIGIN_FILE: &str = "origin";
