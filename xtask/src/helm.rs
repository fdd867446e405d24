//! Provides Helm, which renders `overlay.yaml` from the chart and installs the chart in tests.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, conda};

const PROGRAM: &str = "helm";
const PACKAGE: &str = "kubernetes-helm=4.2.0";

/// Returns the path of the tested version of Helm, which is downloaded into the shared cache on
/// first use.
pub fn fetch(workspace: &Workspace) -> Result<PathBuf> {
    conda::fetch_program(workspace, PROGRAM, PACKAGE)
}

/// Like [`fetch`], but falls back to the `helm` on PATH if conda-forge is not available.
pub fn find(workspace: &Workspace) -> Result<PathBuf> {
    fetch(workspace).or_else(|error| {
        command::find_program(PROGRAM)
            .ok_or(error)
            .context("Helm is needed, but `helm` is not on PATH and cannot be downloaded")
    })
}
