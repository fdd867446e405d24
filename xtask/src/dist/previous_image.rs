//! Builds the previous release's container image, chart and manifest, for the Kubernetes upgrade tests.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::tree::{AGENT, PLUGIN};
use super::{Compression, Release, binaries, chart, kubernetes};
use crate::atomic::create_dir_atomically;
use crate::previous_release;
use crate::target::Target;
use crate::workspace::Workspace;

const IMAGE_NAME: &str = "localhost/overlay:previous";

/// Writes `image.tar`, the chart and `overlay.yaml` into `out`. `overlay` is the previous release's
/// binary.
///
/// The CNI plugin is the current one, because the cached previous release has none. The plugin only
/// forwards the runtime's requests to the agent.
pub fn build(workspace: &Workspace, overlay: &Path, out: &Path) -> Result<()> {
    let programs = overlay
        .parent()
        .context("the path of the binary has no parent directory")?;
    let (release, target) = (Release::for_tests(workspace), Target::native()?);
    let programs = binaries::copy_stripped(workspace, target, programs, &[AGENT])?;
    let plugin = workspace.overlay_binary(false).with_file_name(PLUGIN);
    fs::copy(plugin, programs.join(PLUGIN)).context("failed to copy the CNI plugin")?;
    let builds = [(target, programs)];
    let image = kubernetes::build(
        workspace,
        &builds,
        &release,
        IMAGE_NAME,
        Compression::Fast,
        out,
    )?;
    fs::rename(image, out.join("image.tar")).context("failed to rename the image")?;

    let source = out.join("source");
    create_dir_atomically(&source, |partial| {
        previous_release::extract(workspace, &workspace.previous_release, partial)
    })?;
    let package = chart::package_from(&source.join(chart::SOURCE_DIR), &release, IMAGE_NAME, out)?;
    chart::render_manifest(workspace, &package)?;
    fs::remove_dir_all(&source).with_context(|| format!("failed to remove {}", source.display()))
}
