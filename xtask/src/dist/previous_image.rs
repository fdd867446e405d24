//! Builds the previous release's container image and manifest, for the Kubernetes upgrade tests.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::json;

use super::tree::{PLUGIN, PROGRAMS};
use super::{binaries, libraries};
use crate::image::OciImage;
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{previous_release, rootfs};

const IMAGE_NAME: &str = "localhost/overlay:previous";
/// The Debian packages in the previous release's image.
const PACKAGES: [&str; 5] = ["nftables", "iptables", "kmod", "ethtool", "libgcc-s1"];
const BOOKWORM_GLIBC: [u32; 2] = [2, 36];

/// Writes `image.tar` and `overlay.yaml` into `out`. `overlay` is the previous release's binary.
///
/// The CNI plugin is the current one, because the cached previous release has none. The plugin only
/// forwards the runtime's requests to the agent.
pub fn build(workspace: &Workspace, overlay: &Path, out: &Path) -> Result<()> {
    let programs = overlay
        .parent()
        .context("the path of the binary has no parent directory")?;
    let (root, target) = (out.join("root"), Target::native()?);
    let programs = binaries::copy_stripped(workspace, target, programs, &binaries::ALL)?;
    let glibc = libraries::required_glibc_version(&PROGRAMS.map(|it| programs.join(it)))?;
    let suite = match glibc[..] <= BOOKWORM_GLIBC[..] {
        true => "bookworm",
        false => "trixie",
    };
    let packages = rootfs::fetch_minimal(workspace, suite, target, &PACKAGES)?;
    rootfs::copy_tree(&packages, &root)?;
    rootfs::copy_tree(&programs, &root.join("usr/bin"))?;
    let plugin = workspace.overlay_binary(false).with_file_name(PLUGIN);
    fs::copy(plugin, root.join("usr/bin").join(PLUGIN)).context("failed to copy the CNI plugin")?;
    fs::write(root.join("etc/passwd"), "root:x:0:0::/:\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\n")?;
    let image = OciImage {
        name: IMAGE_NAME,
        config: json!({"Entrypoint": ["overlay-agent"], "Cmd": ["run"], "Env": ["PATH=/usr/sbin:/usr/bin"]}),
        epoch: 0,
        compressed: false,
    };
    image.pack(&[(target, &root)], &out.join("image.tar"))?;
    fs::remove_dir_all(&root).with_context(|| format!("failed to remove {}", root.display()))?;

    let manifest = previous_release::read_file(workspace, "xtask/src/dist/overlay.yaml")?;
    let manifest = String::from_utf8(manifest)?.replace("@IMAGE@", IMAGE_NAME);
    fs::write(out.join("overlay.yaml"), manifest).context("failed to write the manifest")
}
