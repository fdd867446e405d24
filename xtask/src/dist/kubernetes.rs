//! Builds the container image for Kubernetes. The image contains the packaged files and the
//! tools that the agent runs.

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

/// The Debian suites on which the image can be based, oldest first, each with its glibc version.
const SUITES: [(&str, [u32; 2]); 2] = [("bookworm", [2, 36]), ("trixie", [2, 41])];
const PACKAGES: [&str; 5] = ["nftables", "iptables", "kmod", "ethtool", "libgcc-s1"];

/// Returns the image name that is used without `--image`.
pub fn default_image_name(release: &Release) -> String {
    let tag = release.version.replace(['+', '~'], "-");
    format!("localhost/overlay:{tag}")
}

/// Writes the archive of the image `name` into `out`, and returns its path.
pub fn build(
    workspace: &Workspace,
    files: &InstallTree,
    target: Target,
    release: &Release,
    name: &str,
    out: &Path,
) -> Result<PathBuf> {
    let image = OciImage {
        name,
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
    Ok(archive)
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
