//! Unpacks the container image, so that tests can inspect its files and run its programs.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::lab::{Netns, command, unique_prefix};

const UNPACK_TIMEOUT: Duration = Duration::from_secs(300);

/// A temporary directory whose subdirectory `image` has the files of an image. It is removed when
/// dropped.
#[derive(Debug)]
pub struct UnpackedImage {
    name: String,
    directory: PathBuf,
}

impl UnpackedImage {
    /// Unpacks the single-architecture archive whose path is in the environment variable
    /// `variable`.
    pub fn from_env(variable: &str) -> Result<Self> {
        let archive = path_from_env(variable)?;
        let name = unique_prefix();
        let directory = env::temp_dir().join(&name);
        let image = Self { name, directory };
        let layout = image.directory.join("layout");
        extract(&archive, &layout)?;
        let manifest: Value = serde_json::from_slice(&fs::read(layout.join("manifest.json"))?)?;
        let layer = manifest[0]["Layers"][0].as_str().context("no layer")?;
        extract(&layout.join(layer), &image.root())?;
        fs::remove_dir_all(layout)?;
        Ok(image)
    }

    /// Returns the temporary directory, in which a test may create files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn root(&self) -> PathBuf {
        self.directory.join("image")
    }

    /// Creates a network namespace in which to run the image's programs.
    pub fn create_netns(&self) -> Result<Netns> {
        Netns::new(&format!("{}-image", self.name))
    }

    /// Returns a command that runs one of the image's programs in `netns`, with the image as its
    /// root directory. `line` is split at whitespace.
    pub fn command(&self, netns: &Netns, line: &str) -> Command {
        let mut command = netns.command("chroot");
        command.arg(self.root()).args(line.split_whitespace());
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin");
        command
    }
}

impl Drop for UnpackedImage {
    fn drop(&mut self) {
        let _ignored = fs::remove_dir_all(&self.directory);
    }
}

/// Returns a path that `cargo xtask test` passes in the environment variable `variable`.
pub fn path_from_env(variable: &str) -> Result<PathBuf> {
    let path = env::var_os(variable).map(PathBuf::from);
    path.with_context(|| format!("{variable} is not set: run this test with `cargo xtask test`"))
}

fn extract(archive: &Path, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(archive).current_dir(directory);
    command::capture(&mut tar, UNPACK_TIMEOUT).map(drop)
}
