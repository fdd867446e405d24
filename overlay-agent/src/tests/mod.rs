//! Tests that involve both binaries, or the files that are packaged with them.

mod packaging;
mod pages;
mod release_0_5;
mod releases;

use std::path::PathBuf;

/// Returns the path of a file in this crate's directory.
fn crate_path(relative: &str) -> PathBuf {
    crate::docs::crate_directory().join(relative)
}

fn definitions() -> [clap::Command; 2] {
    [overlay_cli::command(), crate::command::definition()]
}
