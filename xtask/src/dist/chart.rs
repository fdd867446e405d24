//! Packages the Helm chart in `chart/`, and renders `overlay.yaml` from the package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::tree::InstallTree;
use super::{Compression, Release, archive};
use crate::atomic::create_dir_atomically;
use crate::workspace::Workspace;
use crate::{command, helm};

pub(super) const SOURCE_DIR: &str = "overlay-agent/packaging/helm";
/// The name of the chart. Helm requires the package's top directory to have this name.
const NAME: &str = "overlay";
const MANIFEST_HEADER: &str = "\
# Installs the encrypted overlay as the Kubernetes pod network (CNI plugin): kubectl apply -f overlay.yaml
# This file is generated from the Helm chart with its default values. You can edit the settings in the ConfigMap.
";

/// Writes the chart's package into `out`, and returns its path. `image` is `REGISTRY/NAME:TAG`.
///
/// `helm package` is not used, so that the package is reproducible and can be built without Helm.
pub fn package(
    workspace: &Workspace,
    release: &Release,
    image: &str,
    out: &Path,
) -> Result<PathBuf> {
    package_from(&workspace.root.join(SOURCE_DIR), release, image, out)
}

/// Like [`package`], but takes the chart from the directory `source`.
pub fn package_from(source: &Path, release: &Release, image: &str, out: &Path) -> Result<PathBuf> {
    let files = collect(source, release, image)?;
    let stage = out.join(NAME);
    create_dir_atomically(&stage, |stage| files.write(stage))?;
    let archive = archive::build(&stage, release, Compression::Small, out)?;
    fs::remove_dir_all(&stage).with_context(|| format!("failed to remove {}", stage.display()))?;
    let package = out.join(format!("{NAME}-{}.tgz", release.version));
    fs::rename(archive, &package)
        .with_context(|| format!("failed to create {}", package.display()))?;
    Ok(package)
}

/// Renders `package` with its default values into `overlay.yaml` in the same directory, and returns
/// that file's path.
pub fn render_manifest(workspace: &Workspace, package: &Path) -> Result<PathBuf> {
    let mut template = Command::new(helm::find(workspace)?);
    template.args(["template", NAME]).arg(package);
    template.args(["--namespace=overlay-system", "--set=plainManifest=true"]);
    let rendered = command::capture(&mut template)?;
    let manifest = package.with_file_name("overlay.yaml");
    fs::write(&manifest, format_manifest(&rendered))
        .with_context(|| format!("failed to write {}", manifest.display()))?;
    Ok(manifest)
}

/// Reads the chart's files, and fills in the release's version and image.
fn collect(source: &Path, release: &Release, image: &str) -> Result<InstallTree> {
    let (repository, tag) = image.rsplit_once(':').context("the image has no tag")?;
    // The tag is not a value, because `helm upgrade --reuse-values` would keep the old chart's tag.
    let replacements = [
        (
            "Chart.yaml",
            "version: 0.0.0",
            format!("version: {}", release.version),
        ),
        (
            "Chart.yaml",
            "appVersion: \"0.0.0\"",
            format!("appVersion: {tag:?}"),
        ),
        (
            "values.yaml",
            "repository: localhost/overlay",
            format!("repository: {repository}"),
        ),
    ];
    let mut files = InstallTree::default();
    for directory in ["", "templates/"] {
        let entries = fs::read_dir(source.join(directory))
            .with_context(|| format!("failed to list {}/{directory}", source.display()))?;
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                continue;
            }
            let name = format!("{directory}{}", entry.file_name().display());
            let mut text = fs::read_to_string(entry.path())
                .with_context(|| format!("failed to read {}", entry.path().display()))?;
            for (_, old, new) in replacements.iter().filter(|(file, ..)| *file == name) {
                ensure!(text.contains(old), "the chart's {name} lacks `{old}`");
                text = text.replacen(old, new, 1);
            }
            files.add_file(&name, text);
        }
    }
    Ok(files)
}

/// Removes Helm's `# Source:` lines, and moves the settings to the top, where users look for them.
fn format_manifest(rendered: &str) -> String {
    let documents = rendered.split("---\n# Source: ").skip(1);
    let mut documents: Vec<_> = documents.filter_map(|it| it.split_once('\n')).collect();
    documents.sort_by_key(|(source, _)| {
        ["/namespace.yaml", "/settings.yaml"].map(|first| !source.ends_with(first))
    });
    let documents: Vec<_> = documents.iter().map(|(_, text)| text.trim()).collect();
    format!("{MANIFEST_HEADER}{}\n", documents.join("\n---\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_starts_with_the_namespace_and_the_settings() {
        let rendered = ["namespace", "agent-rbac", "settings", "agent"]
            .map(|name| format!("---\n# Source: overlay/templates/{name}.yaml\nname: {name}\n\n"));
        assert_eq!(
            format_manifest(&rendered.concat()).strip_prefix(MANIFEST_HEADER),
            Some("name: namespace\n---\nname: settings\n---\nname: agent-rbac\n---\nname: agent\n")
        );
    }
}
