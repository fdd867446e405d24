//! Builds the Debian package, including its control files and maintainer scripts.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::release::Release;
use super::tree::{self, AGENT, CONFIG_PATH, PLUGIN_FILES};
use super::{Compression, libraries};
use crate::command;
use crate::target::Target;

const MAINTAINER: &str = "overlay developers <overlay@overlay.invalid>";

const MAINTAINER_SCRIPTS: [(&str, &str); 3] = [
    (
        "postinst",
        include_str!("../../../overlay-agent/packaging/debian/postinst"),
    ),
    (
        "prerm",
        include_str!("../../../overlay-agent/packaging/debian/prerm"),
    ),
    (
        "postrm",
        include_str!("../../../overlay-agent/packaging/debian/postrm"),
    ),
];

/// Dependencies other than shared libraries. The maintainer scripts need `groupadd` (passwd).
const EXTRA_DEPENDS: [&str; 1] = ["passwd"];
/// `nft` shows the overlay's firewall rules. Release 0.4 depended on it, and the suggestion keeps
/// `apt autoremove` from removing a firewall that the administrator has configured since.
const SUGGESTS: &str = "nftables";

const DESCRIPTION: &str = "encrypted overlay network for containers
 Connects containers on different hosts to a shared layer-2 network. An eBPF
 data plane forwards the traffic, and kernel IPsec encrypts it between hosts.
 .
 This package contains overlay-agent, the daemon that runs on every host, and
 overlay, the command-line tool that controls it.";

/// Adds a changelog and the control files to the directory `stage`, and packs it into a `.deb` in
/// `out`. Returns the path of the package.
pub fn build(
    stage: &Path,
    target: Target,
    release: &Release,
    compression: Compression,
    out: &Path,
) -> Result<PathBuf> {
    let changes = "usr/share/doc/overlay/changelog.gz";
    tree::write(
        &stage.join(changes),
        &tree::gzip(changelog(release)?.as_bytes())?,
    )?;
    tree::set_mode(&stage.join(changes), 0o644)?;
    let control_dir = stage.join("DEBIAN");
    let files = [
        ("control", control(stage, target, release)?),
        ("conffiles", conffiles(stage)),
        ("md5sums", md5sums(stage)?),
    ];
    for (name, text) in &files {
        tree::write(&control_dir.join(name), text.as_bytes())?;
        tree::set_mode(&control_dir.join(name), 0o644)?;
    }
    for (name, text) in MAINTAINER_SCRIPTS {
        tree::write(&control_dir.join(name), text.as_bytes())?;
        tree::set_mode(&control_dir.join(name), 0o755)?;
    }
    tree::set_mode(&control_dir, 0o755)?;
    let name = format!("overlay_{}_{}.deb", release.version, target.debian_arch());
    let deb = out.join(name);
    let mut dpkg_deb = Command::new("dpkg-deb");
    dpkg_deb
        .args(["--root-owner-group", "--threads-max=1"])
        .args(match compression {
            Compression::Small => ["-Zxz", "-z2", "--uniform-compression"],
            // apt computes four hashes of the file, which takes longer than this compression.
            // The control archive uses gzip, because the Ansible role cannot read zstd.
            Compression::Fast => ["-Zzstd", "-z1", "--no-uniform-compression"],
        })
        .arg("--build")
        .arg(stage)
        .arg(&deb)
        // dpkg-deb clamps newer file timestamps to this value, which makes the package
        // reproducible.
        .env("SOURCE_DATE_EPOCH", release.epoch.to_string())
        .stdout(std::process::Stdio::null());
    command::run(&mut dpkg_deb)?;
    Ok(deb)
}

fn conffiles(stage: &Path) -> String {
    let all = [CONFIG_PATH]
        .into_iter()
        .chain(PLUGIN_FILES.map(|(_, path)| path));
    all.filter(|path| stage.join(path).exists())
        .map(|path| format!("/{path}\n"))
        .collect()
}

fn control(stage: &Path, target: Target, release: &Release) -> Result<String> {
    let programs = [stage.join("usr/bin").join(AGENT)];
    let mut depends = libraries::debian_dependencies(&programs)?;
    depends.extend(EXTRA_DEPENDS.map(str::to_owned));
    let mut du = Command::new("du");
    du.args(["--summarize", "--apparent-size", "--block-size=1024"])
        .arg(stage);
    let size = command::capture(&mut du)?;
    let size = size
        .split_whitespace()
        .next()
        .context("failed to parse the output of `du`")?;
    Ok(format!(
        "Package: overlay\nVersion: {}\nArchitecture: {}\nMaintainer: {MAINTAINER}\nInstalled-Size: {size}\n\
         Depends: {}\nSuggests: {SUGGESTS}\nSection: net\nPriority: optional\nDescription: {DESCRIPTION}\n",
        release.version,
        target.debian_arch(),
        depends.join(", "),
    ))
}

/// Generates a minimal changelog, which Debian policy requires.
fn changelog(release: &Release) -> Result<String> {
    Ok(format!(
        "overlay ({}) unstable; urgency=medium\n\n  * See CHANGELOG.md in the source repository \
         for the list of changes.\n\n -- {MAINTAINER}  {}\n",
        release.version,
        release.format_date("+%a, %d %b %Y %H:%M:%S %z")?
    ))
}

/// Generates the `md5sums` control file, which `dpkg --verify` uses to detect modified files.
fn md5sums(stage: &Path) -> Result<String> {
    let mut md5sum = Command::new("sh");
    md5sum
        .args([
            "-c",
            "find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum",
        ])
        .current_dir(stage);
    command::capture(&mut md5sum)
}
