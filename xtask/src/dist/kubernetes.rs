//! Builds the container image and the manifest for Kubernetes. The image contains the packaged
//! files and the tools that the agent runs.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::tree::{InstallTree, KUBERNETES_AGENT, PROGRAMS};
use super::{Release, libraries};
use crate::atomic::create_dir_atomically;
use crate::image::OciImage;
use crate::rootfs;
use crate::target::Target;
use crate::workspace::Workspace;

const MANIFEST: &str = include_str!("overlay.yaml");
/// The Debian suites on which the image can be based, oldest first, each with its glibc version.
const SUITES: [(&str, [u32; 2]); 2] = [("bookworm", [2, 36]), ("trixie", [2, 41])];
const PACKAGES: [&str; 5] = ["nftables", "iptables", "kmod", "ethtool", "libgcc-s1"];

/// Writes the image archive and the manifest into `out`, and returns their paths.
pub fn build(
    workspace: &Workspace,
    files: &InstallTree,
    target: Target,
    release: &Release,
    name: Option<&str>,
    out: &Path,
) -> Result<[PathBuf; 2]> {
    let default_name = format!(
        "localhost/overlay:{}",
        release.version.replace(['+', '~'], "-")
    );
    let image = OciImage {
        name: name.unwrap_or(&default_name),
        architecture: target.debian_arch(),
        config: json!({"Entrypoint": ["overlay-agent"], "Cmd": ["run"], "Env": ["PATH=/usr/sbin:/usr/bin"]}),
        epoch: release.epoch,
    };
    let root = workspace.cache_dir().join("image");
    create_dir_atomically(&root, |root| {
        files.write(root)?;
        // Every agent in a pod needs the Kubernetes client, so the image contains only that build.
        let bin = root.join("usr/bin");
        fs::rename(bin.join(KUBERNETES_AGENT), bin.join("overlay-agent")).with_context(|| {
            format!("failed to install {KUBERNETES_AGENT} as the image's agent")
        })?;
        fs::write(root.join("etc/passwd"), "root:x:0:0::/:\n")?;
        fs::write(root.join("etc/group"), "root:x:0:\n")?;
        let needed = libraries::required_glibc_version(&PROGRAMS.map(|it| bin.join(it)))?;
        let suite = SUITES.iter().find(|(_, has)| needed[..] <= has[..]);
        let (suite, _) = suite.context(
            "no supported Debian release has a C library as new as the one on this machine",
        )?;
        rootfs::copy_tree(
            &rootfs::fetch_minimal(workspace, suite, target, &PACKAGES)?,
            root,
        )
    })?;
    let archive = out.join(format!(
        "overlay-{}-{}.oci.tar",
        release.version,
        target.linux_arch()
    ));
    image.pack(&root, &archive)?;
    fs::remove_dir_all(&root).with_context(|| format!("failed to remove {}", root.display()))?;
    let manifest = out.join("overlay.yaml");
    fs::write(&manifest, MANIFEST.replace("@IMAGE@", image.name))
        .with_context(|| format!("failed to write {}", manifest.display()))?;
    Ok([archive, manifest])
}

/// Validates the `--image` argument. The name must include a registry and a tag, because container
/// runtimes expand short names differently.
pub fn parse_image_name(text: &str) -> Result<String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:/".contains(c);
    let has_parts = text.split_once('/').is_some_and(|(registry, rest)| {
        (registry == "localhost" || registry.contains(['.', ':']))
            && rest.split_once(':').is_some_and(|(name, tag)| {
                !name.is_empty() && !tag.is_empty() && name == name.to_lowercase()
            })
    });
    ensure!(
        has_parts && text.chars().all(is_plain),
        "expected REGISTRY/NAME:TAG with a lower-case name, such as registry.example/overlay:1"
    );
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_name_must_be_fully_qualified_and_yaml_safe() {
        assert!(parse_image_name("registry.example:5000/team/overlay:0.4").is_ok());
        for invalid in [
            "overlay:1",
            "team/overlay:1",
            "a.b/overlay",
            "a.b/O:1",
            "a.b/o:1\n x: y",
        ] {
            assert!(parse_image_name(invalid).is_err(), "{invalid}");
        }
    }
}
