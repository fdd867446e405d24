//! Runs `cargo metadata` and parses its output.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::command;

#[derive(Deserialize)]
pub struct Package {
    pub name: String,
    pub version: String,
    pub license: Option<String>,
    pub description: Option<String>,
    pub manifest_path: PathBuf,
    pub targets: Vec<CargoTarget>,
    #[cfg(test)]
    pub dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
pub struct CargoTarget {
    pub name: String,
    pub kind: Vec<String>,
    pub src_path: PathBuf,
    pub test: bool,
}

#[cfg(test)]
#[derive(Deserialize)]
pub struct Dependency {
    pub name: String,
    /// `None` for a normal dependency.
    pub kind: Option<String>,
    pub features: Vec<String>,
}

/// Runs `cargo metadata` with `flags`, and returns the part of the output that `T` describes.
pub fn read<T: DeserializeOwned>(cargo: &mut Command, flags: &[&str]) -> Result<T> {
    cargo.args(["metadata", "--format-version=1"]).args(flags);
    serde_json::from_str(&command::capture(cargo)?)
        .context("failed to parse the output of `cargo metadata`")
}

/// Returns the packages that `cargo metadata` lists with `flags` for the workspace at `root`.
pub fn packages(mut cargo: Command, root: &Path, flags: &[&str]) -> Result<Vec<Package>> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }
    let metadata: Metadata = read(cargo.current_dir(root), flags)?;
    Ok(metadata.packages)
}
