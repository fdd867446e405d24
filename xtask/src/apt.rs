//! Installs Debian packages on this machine with apt.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::{command, package_managers, ui, user};

/// Installs one Debian package from each group in `alternatives`: the first one that apt can find.
pub fn install(alternatives: &[&[&str]]) -> Result<()> {
    // Deduplicate, because one package can provide several tools.
    let first: BTreeSet<&str> = alternatives
        .iter()
        .filter_map(|c| c.first().copied())
        .collect();
    let first = Vec::from_iter(first);
    let manual_command = format!("sudo apt-get install {}", first.join(" "));
    // Other distributions offer apt too, but only for work on Debian's packages.
    if command::find_program("apt-get").is_none() || !Path::new("/etc/debian_version").exists() {
        match package_managers::install_line(&first) {
            Some(line) => bail!("xtask installs packages only with apt; run:\n  {line}"),
            None => bail!(
                "xtask installs packages only with apt; install your distribution's packages \
                 for:\n  {}",
                first.join(" ")
            ),
        }
    }
    if !user::is_root() {
        bail!("installing packages requires root; run:\n  {manual_command}");
    }
    let packages = match resolve_alternatives(alternatives) {
        Some(packages) => packages,
        None => {
            apt_update()?;
            resolve_alternatives(alternatives).with_context(|| {
                format!(
                    "apt cannot find all of the packages, even after `apt-get update`; check \
                     your apt sources, then run:\n  {manual_command}"
                )
            })?
        }
    };
    ui::step(format_args!(
        "apt-get install {}",
        Vec::from_iter(packages.iter().map(String::as_str)).join(" ")
    ));
    let mut install = apt_get();
    install
        .args(["-qq", "-y", "--no-install-recommends", "install"])
        .args(&packages)
        // Hide dpkg's verbose progress output. apt's errors still appear on stderr.
        .stdout(std::process::Stdio::null());
    if command::run(&mut install).is_ok() {
        return Ok(());
    }
    // The usual causes of failure are outdated package lists and an interrupted earlier
    // installation. Repair both and retry.
    command::run(Command::new("dpkg").args(["--configure", "-a"]))
        .context("failed to complete an interrupted package installation")?;
    apt_update()?;
    command::run(&mut install).with_context(|| {
        format!("failed to install packages (to try manually, run `{manual_command}`)")
    })
}

/// Refreshes apt's package lists, and installs the newest version of the packages even if an older
/// version is installed.
pub fn upgrade(alternatives: &[&[&str]]) -> Result<()> {
    apt_update()?;
    install(alternatives)
}

/// Refreshes this machine's apt package lists.
pub fn apt_update() -> Result<()> {
    ui::step("apt-get update");
    command::run(apt_get().args(["-qq", "update"]))
        .context("failed to update apt's package lists (check the network connection)")
}

/// Selects the first installable package from each group. Returns `None` if any group has no
/// installable package.
fn resolve_alternatives(alternatives: &[&[&str]]) -> Option<BTreeSet<String>> {
    alternatives
        .iter()
        .map(|group| {
            group
                .iter()
                .find(|package| has_candidate(package))
                .map(|package| (*package).to_owned())
        })
        .collect()
}

/// Whether apt has an installation candidate for `package`.
pub fn has_candidate(package: &str) -> bool {
    command::capture(
        Command::new("apt-cache")
            .args(["policy", package])
            .env("LC_ALL", "C"),
    )
    .is_ok_and(|policy| {
        policy
            .lines()
            .filter_map(|line| line.trim().strip_prefix("Candidate:"))
            .any(|candidate| candidate.trim() != "(none)")
    })
}

fn apt_get() -> Command {
    let mut apt = Command::new("apt-get");
    apt.env("DEBIAN_FRONTEND", "noninteractive")
        // Wait for the dpkg lock, which an automatic upgrade may hold on a freshly booted machine.
        .args(["-o", "DPkg::Lock::Timeout=600"])
        .stdin(std::process::Stdio::null());
    apt
}
