//! Builds the container image for Kubernetes, for one or several architectures.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::tree::{self, IMAGE_PROGRAMS};
use super::{Compression, Release, base};
use crate::atomic::create_dir_atomically;
use crate::image::OciImage;
use crate::target::Target;
use crate::workspace::Workspace;

/// The system files that no Debian package provides, as pairs of path and content.
const SYSTEM_FILES: [(&str, &str); 4] = [
    ("etc/group", "root:x:0:\n"),
    ("etc/nsswitch.conf", "hosts: files dns\n"),
    // Lets `overlay uninstall` distinguish the container's root directory from the host's.
    ("etc/overlay-image", ""),
    ("etc/passwd", "root:x:0:0::/:\n"),
];

/// Bottlerocket mounts its own `modprobe` into every container, in `/usr/local/sbin`.
const ENVIRONMENT: [&str; 1] = ["PATH=/usr/local/sbin:/usr/sbin:/usr/bin"];

/// Returns the image name that is used without `--image`.
pub fn default_image_name(release: &Release) -> String {
    let tag = release.version.replace(['+', '~'], "-");
    format!("localhost/overlay:{tag}")
}

/// Writes the archive of the image `name` into `out`, and returns its path. `builds` has the
/// directory of the binaries for each architecture.
pub fn build(
    workspace: &Workspace,
    builds: &[(Target, PathBuf)],
    release: &Release,
    name: &str,
    compression: Compression,
    out: &Path,
) -> Result<PathBuf> {
    build_edited(workspace, builds, release, name, compression, out, |_| {
        Ok(())
    })
}

/// Like [`build`], but calls `edit` with each root directory before it is packed.
pub fn build_edited(
    workspace: &Workspace,
    builds: &[(Target, PathBuf)],
    release: &Release,
    name: &str,
    compression: Compression,
    out: &Path,
    edit: impl Fn(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let image = OciImage {
        name,
        config: json!({
            "Entrypoint": ["overlay-agent"],
            "Cmd": ["run"],
            "Env": ENVIRONMENT,
            "Labels": {"org.opencontainers.image.version": release.version},
        }),
        epoch: release.epoch,
        compressed: compression == Compression::Small,
    };
    let stage = workspace.cache_dir().join("image");
    let mut roots = Vec::new();
    for (target, programs) in builds {
        let root = stage.join(target.linux_arch());
        create_dir_atomically(&root, |root| {
            write_root(workspace, *target, release, programs, root)?;
            edit(root)
        })?;
        roots.push((*target, root));
    }
    let architectures: Vec<_> = builds.iter().map(|(it, _)| it.linux_arch()).collect();
    let archive = out.join(format!(
        "overlay-{}-{}.oci.tar",
        release.version,
        architectures.join("-")
    ));
    image.pack(&roots, &archive)?;
    fs::remove_dir_all(&stage).with_context(|| format!("failed to remove {}", stage.display()))?;
    Ok(archive)
}

fn write_root(
    workspace: &Workspace,
    target: Target,
    release: &Release,
    programs: &Path,
    root: &Path,
) -> Result<()> {
    let binaries = IMAGE_PROGRAMS.map(|(name, _)| programs.join(name));
    base::install(workspace, target, &binaries, root)?;
    tree::collect_for_image(workspace, target, release, programs)?.write(root)?;
    for (path, text) in SYSTEM_FILES {
        tree::write(&root.join(path), text.as_bytes())?;
    }
    // Container runtimes name network namespaces under both paths.
    fs::create_dir(root.join("run"))?;
    Ok(symlink("/run", root.join("var/run"))?)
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
