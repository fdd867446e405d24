//! Creates root file systems in the shared cache by unpacking Debian packages and their
//! dependencies. Nothing is installed on this machine.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::image::OciImage;
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{command, mirror, ui};

/// Part of the cache key. Increment it whenever this module's output for the same packages changes.
const RECIPE_VERSION: &str = "2";

/// Paths under `/usr/share` that are not unpacked, because no program reads them. Licence files are
/// kept.
const EXCLUDED_PATHS: [&str; 5] = ["doc/*/*.gz", "doc/*/examples", "locale", "man", "perl"];

/// Directories that must exist because a container runtime mounts on them or writes to them.
const HOST_DIRECTORIES: [&str; 16] = [
    "dev",
    "etc/cni/net.d",
    "etc/containers/networks",
    "etc/docker",
    "opt",
    "proc",
    "root",
    "run",
    "sys",
    "tmp",
    "usr/lib/netavark",
    "var/cache",
    "var/lib/cni",
    "var/lib/containers",
    "var/lib/docker",
    "var/tmp",
];

/// Basic system files that a real Debian installation would create, as pairs of path and content.
const HOST_FILES: [(&str, &str); 5] = [
    ("etc/passwd", "root:x:0:0:root:/root:/bin/sh\n"),
    ("etc/group", "root:x:0:\ndocker:x:999:\n"),
    ("etc/hosts", "127.0.0.1 localhost\n"),
    // This address is reserved for documentation (RFC 5737), so no DNS server responds.
    ("etc/resolv.conf", "nameserver 192.0.2.53\n"),
    ("usr/lib/os-release", "PRETTY_NAME=Debian\n"),
];

/// Returns a root file system that contains only `packages` and their dependencies, for use in a
/// container image.
pub fn fetch_minimal(
    workspace: &Workspace,
    suite: &str,
    target: Target,
    packages: &[&str],
) -> Result<PathBuf> {
    fetch(
        workspace,
        "packages",
        suite,
        target,
        packages,
        |_, _| Ok(()),
    )
}

/// Like [`fetch_minimal`], but adds the directories, system files and container image that a test
/// host needs. `packages` must include `busybox-static`.
pub fn fetch_test_host(workspace: &Workspace, suite: &str, packages: &[&str]) -> Result<PathBuf> {
    fetch(
        workspace,
        "host",
        suite,
        Target::native()?,
        packages,
        |root, _| prepare_test_host(root),
    )
}

/// Returns the cache entry of this `kind` with `packages` and their dependencies. If the entry is
/// new, `finish` gets its directory and the `.deb` files after they have been unpacked.
pub fn fetch(
    workspace: &Workspace,
    kind: &str,
    suite: &str,
    target: Target,
    packages: &[&str],
    finish: impl FnOnce(&Path, &[PathBuf]) -> Result<()>,
) -> Result<PathBuf> {
    let description = format!("{} from Debian {suite}", packages[0]);
    let key = cache_key(suite, target, packages);
    let root = workspace.store.get_or_create(kind, &key, |root| {
        let _timed = ui::timed(format_args!("fetching {description}"));
        let download = root.join("apt");
        for merged in ["bin", "lib", "lib64", "sbin"] {
            fs::create_dir_all(root.join("usr").join(merged))?;
            symlink(Path::new("usr").join(merged), root.join(merged))?;
        }
        let debs = mirror::download_all(suite, target.debian_arch(), packages, &download)?;
        for deb in &debs {
            unpack_deb(deb, root).with_context(|| format!("failed to unpack {}", deb.display()))?;
        }
        fs::create_dir_all(root.join("var"))?;
        let _ignored = fs::remove_dir(root.join("var/run"));
        symlink("/run", root.join("var/run"))?;
        finish(root, &debs)?;
        fs::remove_dir_all(&download)
            .with_context(|| format!("failed to remove {}", download.display()))
    });
    root.with_context(|| format!("failed to fetch {description}"))
}

/// Whether [`fetch`] would need no download.
pub fn is_cached(
    workspace: &Workspace,
    kind: &str,
    suite: &str,
    target: Target,
    packages: &[&str],
) -> bool {
    let key = cache_key(suite, target, packages);
    workspace.store.get(kind, &key).is_some()
}

fn cache_key<'a>(suite: &'a str, target: Target, packages: &[&'a str]) -> Vec<&'a str> {
    [&[RECIPE_VERSION, suite, target.debian_arch()], packages].concat()
}

/// Recursively copies the contents of `from` into `to`, preserving file attributes.
pub fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    let mut cp = Command::new("cp");
    command::run(
        cp.args(["--archive", "--no-target-directory"])
            .args([from, to]),
    )
}

fn prepare_test_host(root: &Path) -> Result<()> {
    for directory in HOST_DIRECTORIES {
        let directory = root.join(directory);
        fs::create_dir_all(&directory)
            .with_context(|| format!("failed to create {}", directory.display()))?;
    }
    for (name, text) in HOST_FILES {
        let file = root.join(name);
        // Some of these paths are symlinks that point outside `root`. Remove them, so that the
        // write does not follow them.
        let _ignored = fs::remove_file(&file);
        fs::write(&file, text).with_context(|| format!("failed to write {}", file.display()))?;
    }
    let suffixes = ["", "-save", "-restore"];
    for name in suffixes
        .iter()
        .flat_map(|it| [format!("iptables{it}"), format!("ip6tables{it}")])
    {
        symlink("xtables-nft-multi", root.join("usr/sbin").join(&name))
            .with_context(|| format!("failed to link {name}"))?;
    }
    build_busybox_image(root).context("failed to build the container image for the tests")
}

fn unpack_deb(deb: &Path, root: &Path) -> Result<()> {
    let mut archive = Command::new("dpkg-deb")
        .arg("--fsys-tarfile")
        .arg(deb)
        .stdout(Stdio::piped())
        .spawn()
        .context("failed to start dpkg-deb")?;
    let mut tar = Command::new("tar");
    tar.args(["-x", "--keep-directory-symlink"])
        .args(EXCLUDED_PATHS.map(|name| format!("--exclude=./usr/share/{name}")))
        .arg("-C")
        .arg(root)
        .stdin(
            archive
                .stdout
                .take()
                .context("failed to open the standard output of dpkg-deb")?,
        );
    let unpacked = command::run(&mut tar);
    let status = archive.wait().context("failed to wait for dpkg-deb")?;
    unpacked?;
    ensure!(status.success(), "dpkg-deb failed ({status})");
    Ok(())
}

/// Creates `box.tar` in `root`: a container image with busybox and its applets.
fn build_busybox_image(root: &Path) -> Result<()> {
    let files = root.join("box");
    let bin = files.join("bin");
    fs::create_dir_all(&bin)?;
    let busybox = bin.join("busybox");
    fs::copy(root.join("usr/bin/busybox"), &busybox)?;
    let commands = command::capture(Command::new(&busybox).arg("--list"))?;
    for name in commands.lines().filter(|name| *name != "busybox") {
        symlink("busybox", bin.join(name))?;
    }
    let image = OciImage {
        name: "docker.io/library/box:latest",
        config: json!({
            "Cmd": ["sleep", "1000000000"],
            "Env": ["PATH=/bin"],
            // PID 1 of a container ignores other signals unless it installs a handler.
            "StopSignal": "KILL",
        }),
        epoch: 0,
        compressed: false,
    };
    image.pack(&[(Target::native()?, &files)], &root.join("box.tar"))?;
    fs::remove_dir_all(&files)?;
    Ok(())
}
