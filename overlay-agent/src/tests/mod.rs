//! Tests that involve both binaries, or the files that are packaged with them.

mod packaging;
mod pages;
mod release_0_5;
mod releases;

fn definitions() -> [clap::Command; 2] {
    [overlay_cli::command(), crate::command::definition()]
}
