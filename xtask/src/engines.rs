//! Docker engines for tests: Debian's packages with all that they need, unpacked side by side in the store.
//! Nothing is installed on this machine.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use data_encoding::HEXLOWER;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::workspace::Workspace;
use crate::{command, mirror, say};

/// An engine that tests run.
#[derive(Debug, Clone, Copy)]
pub enum Release {
    /// The oldest one that is supported.
    Debian12,
    /// The newest that Debian has.
    Newest,
}

/// Changes whenever [`unpack`] makes something else of the same packages.
const RECIPE: &str = "1";

/// What no engine reads.
const LEFT_OUT: [&str; 4] = ["doc", "locale", "man", "perl"];

/// Where the engine mounts or writes something.
const DIRECTORIES: [&str; 16] = [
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

/// What an installation would have made.
const FILES: [(&str, &str); 5] = [
    ("etc/passwd", "root:x:0:0:root:/root:/bin/sh\n"),
    ("etc/group", "root:x:0:\ndocker:x:999:\n"),
    ("etc/hosts", "127.0.0.1 localhost\n"),
    // Of a documentation network: nobody answers.
    ("etc/resolv.conf", "nameserver 192.0.2.53\n"),
    ("usr/lib/os-release", "PRETTY_NAME=Debian\n"),
];

impl Release {
    pub const ALL: [Self; 2] = [Self::Debian12, Self::Newest];

    /// Names its directory to tests.
    pub const fn variable(self) -> &'static str {
        match self {
            Self::Debian12 => "OVERLAY_ENGINE_DEBIAN12",
            Self::Newest => "OVERLAY_ENGINE_NEWEST",
        }
    }

    /// The engine, podman, and what the image of the tests is made of. Since Debian 13 the command `docker` has a package of its
    /// own, and `docker compose` is a part of it.
    const fn packages(self) -> &'static [&'static str] {
        match self {
            Self::Debian12 => &[
                "docker.io",
                "busybox-static",
                "podman",
                "containernetworking-plugins",
                "curl",
            ],
            Self::Newest => &[
                "docker.io",
                "busybox-static",
                "docker-cli",
                "docker-compose",
                "podman",
                "netavark",
            ],
        }
    }

    /// The Debian suite that has it, and those that take its place where it cannot be had.
    const fn suites(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Debian12 => ("bookworm", &[]),
            Self::Newest => ("sid", &["trixie"]),
        }
    }
}

/// The directories of all engines, each by the variable that names it to tests. They are fetched once for all clones
/// of this machine.
pub fn fetch(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    Release::ALL
        .into_iter()
        .map(|release| Ok((release.variable(), fetch_one(workspace, release)?)))
        .collect()
}

fn fetch_one(workspace: &Workspace, release: Release) -> Result<PathBuf> {
    let (first, others) = release.suites();
    let mut got = fetch_from(workspace, first, release.packages());
    for suite in others {
        got = got.or_else(|error| {
            say::warn(format_args!(
                "the engine of Debian {suite} takes its place: {error:#}"
            ));
            fetch_from(workspace, suite, release.packages())
        });
    }
    got
}

fn fetch_from(workspace: &Workspace, suite: &str, packages: &[&str]) -> Result<PathBuf> {
    workspace
        .store
        .get_or_make(
            "docker-engine",
            &[&[RECIPE, suite], packages].concat(),
            |entry| {
                let _timed =
                    say::timed(format_args!("fetching the Docker engine of Debian {suite}"));
                let download = entry.join("apt");
                let debs = mirror::download_all(suite, packages, &download)?;
                unpack(&debs, entry)?;
                fs::remove_dir_all(&download)
                    .with_context(|| format!("remove {}", download.display()))
            },
        )
        .with_context(|| format!("get the Docker engine of Debian {suite}"))
}

/// Makes a root directory of packages.
fn unpack(debs: &[PathBuf], root: &Path) -> Result<()> {
    for merged in ["bin", "lib", "lib64", "sbin"] {
        fs::create_dir_all(root.join("usr").join(merged))?;
        symlink(Path::new("usr").join(merged), root.join(merged))?;
    }
    for deb in debs {
        unpack_one(deb, root).with_context(|| format!("unpack {}", deb.display()))?;
    }
    for directory in DIRECTORIES {
        let directory = root.join(directory);
        fs::create_dir_all(&directory)
            .with_context(|| format!("create {}", directory.display()))?;
    }
    for (name, text) in FILES {
        let file = root.join(name);
        // Some are links that lead out of here.
        let _none = fs::remove_file(&file);
        fs::write(&file, text).with_context(|| format!("write {}", file.display()))?;
    }
    for name in ["iptables", "ip6tables"] {
        symlink("xtables-nft-multi", root.join("usr/sbin").join(name))
            .with_context(|| format!("link {name}"))?;
    }
    symlink("/run", root.join("var/run"))?;
    image(root).context("make the image of the tests")
}

fn unpack_one(deb: &Path, root: &Path) -> Result<()> {
    let mut archive = Command::new("dpkg-deb")
        .arg("--fsys-tarfile")
        .arg(deb)
        .stdout(Stdio::piped())
        .spawn()
        .context("start dpkg-deb")?;
    let mut tar = Command::new("tar");
    tar.args(["-x", "--keep-directory-symlink"])
        .args(LEFT_OUT.map(|name| format!("--exclude=./usr/share/{name}")))
        .arg("-C")
        .arg(root)
        .stdin(archive.stdout.take().context("no output of dpkg-deb")?);
    let unpacked = command::run(&mut tar);
    let status = archive.wait().context("wait for dpkg-deb")?;
    unpacked?;
    ensure!(status.success(), "dpkg-deb ended with {status}");
    Ok(())
}

/// Puts `box.tar` into the root directory: an image that has busybox and its commands, as `docker load` takes it.
fn image(root: &Path) -> Result<()> {
    let directory = root.join("box");
    let bin = directory.join("files/bin");
    fs::create_dir_all(&bin)?;
    let busybox = bin.join("busybox");
    fs::copy(root.join("usr/bin/busybox"), &busybox)?;
    let commands = command::capture(Command::new(&busybox).arg("--list"))?;
    for name in commands.lines().filter(|name| *name != "busybox") {
        symlink("busybox", bin.join(name))?;
    }
    let layer = directory.join("layer.tar");
    tar(&layer, &directory.join("files"), &["."])?;
    let digest = HEXLOWER.encode(&Sha256::digest(fs::read(&layer)?));
    let config = json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": {
            "Cmd": ["sleep", "1000000000"],
            "Env": ["PATH=/bin"],
            // No other signal ends a first process that does not ask for it.
            "StopSignal": "KILL",
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{digest}")] },
    });
    let manifest = json!([
        { "Config": "config.json", "RepoTags": ["box:latest"], "Layers": ["layer.tar"] },
    ]);
    fs::write(directory.join("config.json"), config.to_string())?;
    fs::write(directory.join("manifest.json"), manifest.to_string())?;
    let parts = ["manifest.json", "config.json", "layer.tar"];
    tar(&root.join("box.tar"), &directory, &parts)?;
    fs::remove_dir_all(&directory)?;
    Ok(())
}

fn tar(archive: &Path, directory: &Path, names: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.arg("-cf").arg(archive).arg("-C").arg(directory);
    command::run(tar.args(names))
}
