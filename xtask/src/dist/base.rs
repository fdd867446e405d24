//! Selects the Debian files of the container image: the legacy iptables programs, the shared
//! libraries that the image's programs load, and the licences and package metadata of those files.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::{libraries, tree};
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{command, mirror, rootfs};

/// The Debian suites on which the image can be based, oldest first, each with its glibc version.
const SUITES: [(&str, [u32; 2]); 2] = [("bookworm", [2, 36]), ("trixie", [2, 41])];
const PACKAGES: [&str; 3] = ["iptables", "base-files", "libgcc-s1"];
const CACHE_KIND: &str = "image";

/// The files that the image needs, apart from shared libraries and iptables extensions.
const FILES: &[&str] = &[
    "usr/sbin/iptables-legacy",
    "usr/sbin/ip6tables-legacy",
    "usr/sbin/iptables-legacy-save",
    "usr/sbin/ip6tables-legacy-save",
    // iptables reads the names of IP protocols from this file. Debian's file lists omit
    // configuration files, so its package is found only through the copyright file.
    "etc/protocols",
    "usr/share/doc/netbase/copyright",
    // The agent reads the host's module lists through this link.
    "lib",
    // Vulnerability scanners identify the distribution by these two files.
    "etc/debian_version",
    "etc/os-release",
];

/// File name prefixes of the extensions for iptables and ip6tables. The agent's own rules need only
/// three, but iptables cannot list a table if the extension for any of its rules is missing.
const EXTENSION_PREFIXES: [&str; 3] = ["libxt_", "libipt_", "libip6t_"];

/// The licence texts to which Debian's copyright files refer.
const COMMON_LICENCES: &str = "usr/share/common-licenses";

/// The directory in which vulnerability scanners look for the packages of an image without dpkg. It
/// has the control file `NAME` and the file list `NAME.md5sums` for each package.
const STATUS_DIRECTORY: &str = "var/lib/dpkg/status.d";

/// Maximum number of symbolic links in one path, as in the kernel.
const MAX_LINKS: usize = 40;

/// Checks that the Debian files are cached, or that this machine can download them.
pub fn check_available(workspace: &Workspace, target: Target) -> Result<()> {
    let is_cached = |suite| rootfs::is_cached(workspace, CACHE_KIND, suite, target, &PACKAGES);
    match SUITES.iter().any(|(suite, _)| is_cached(suite)) {
        true => Ok(()),
        false => mirror::check_available(),
    }
}

/// Adds the Debian files to the image in `root`. `programs` are the project's own programs.
pub fn install(
    workspace: &Workspace,
    target: Target,
    programs: &[PathBuf],
    root: &Path,
) -> Result<()> {
    let needed = libraries::required_glibc_version(programs)?;
    let suite = SUITES.iter().find(|(_, has)| needed[..] <= has[..]);
    let (suite, _) = suite
        .context("no supported Debian release has a C library as new as the one on this machine")?;
    let debian = rootfs::fetch(
        workspace,
        CACHE_KIND,
        suite,
        target,
        &PACKAGES,
        record_packages,
    )?;
    let mut selection = Selection {
        debian: &debian,
        root,
        target,
        files: BTreeSet::new(),
    };
    for program in programs {
        selection.copy_libraries_of(program)?;
    }
    for file in FILES {
        selection.copy(Path::new(file))?;
    }
    let extensions = selection.library_directory().join("xtables");
    for name in file_names(&debian.join(&extensions))? {
        if EXTENSION_PREFIXES.iter().any(|it| name.starts_with(it)) {
            selection.copy(&extensions.join(name))?;
        }
    }
    for name in file_names(&debian.join(COMMON_LICENCES))? {
        selection.copy(&Path::new(COMMON_LICENCES).join(name))?;
    }
    for (package, _) in selection.packages()? {
        selection.copy(Path::new(&format!("usr/share/doc/{package}/copyright")))?;
    }
    // A copyright file can belong to another package, so list the packages again.
    for (package, checksums) in selection.packages()? {
        let status = Path::new(STATUS_DIRECTORY).join(&package);
        tree::write(&root.join(&status), &fs::read(debian.join(&status))?)?;
        tree::write(&checksums_path(root, &package), checksums.as_bytes())?;
    }
    Ok(())
}

/// Writes the control file and the file list of each of `debs` into [`STATUS_DIRECTORY`].
fn record_packages(root: &Path, debs: &[PathBuf]) -> Result<()> {
    for deb in debs {
        let read = |option: &str, name: &str| {
            command::capture(Command::new("dpkg-deb").arg(option).arg(deb).arg(name))
        };
        let package = read("--field", "Package")?;
        let control = read("--info", "control")?;
        let status = format!("{}\nStatus: install ok installed\n", control.trim_end());
        let package = package.trim();
        let path = root.join(STATUS_DIRECTORY).join(package);
        tree::write(&path, status.as_bytes())?;
        let checksums = read("--info", "md5sums")?;
        tree::write(&checksums_path(root, package), checksums.as_bytes())?;
    }
    Ok(())
}

fn checksums_path(root: &Path, package: &str) -> PathBuf {
    root.join(format!("{STATUS_DIRECTORY}/{package}.md5sums"))
}

fn file_names(directory: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(directory)
        .with_context(|| format!("failed to list {}", directory.display()))?;
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Copies files from unpacked Debian packages into the image.
struct Selection<'a> {
    debian: &'a Path,
    root: &'a Path,
    target: Target,
    /// The regular files that have been copied, as relative paths without symbolic links.
    files: BTreeSet<PathBuf>,
}

impl Selection<'_> {
    fn library_directory(&self) -> PathBuf {
        format!("usr/lib/{}-linux-gnu", self.target.linux_arch()).into()
    }

    /// Copies a file, the symbolic links that lead to it, and the shared libraries that it loads.
    fn copy(&mut self, path: &Path) -> Result<()> {
        let resolved = self
            .copy_links(path, MAX_LINKS)
            .with_context(|| format!("failed to find {} in Debian's packages", path.display()))?;
        let (from, to) = (self.debian.join(&resolved), self.root.join(&resolved));
        if from.is_file() && self.files.insert(resolved) {
            fs::copy(&from, to).with_context(|| format!("failed to copy {}", from.display()))?;
            self.copy_libraries_of(&from)?;
        }
        Ok(())
    }

    fn copy_libraries_of(&mut self, file: &Path) -> Result<()> {
        for library in libraries::loaded_by(file, self.target)? {
            // The dynamic loader has an absolute path, which replaces the directory.
            self.copy(&self.library_directory().join(library))?;
        }
        Ok(())
    }

    /// Creates the directories and symbolic links along `path` in the image, and returns the path
    /// that it resolves to. Absolute links resolve inside the packages, not on this machine.
    fn copy_links(&self, path: &Path, max_links: usize) -> Result<PathBuf> {
        let mut resolved = PathBuf::new();
        let mut components = path.components();
        while let Some(component) = components.next() {
            let Component::Normal(name) = component else {
                if component == Component::ParentDir {
                    resolved.pop();
                }
                continue;
            };
            resolved.push(name);
            let (from, to) = (self.debian.join(&resolved), self.root.join(&resolved));
            let metadata = fs::symlink_metadata(&from)?;
            if metadata.is_dir() {
                fs::create_dir_all(to)?;
            } else if metadata.is_symlink() {
                ensure!(max_links > 0, "too many levels of symbolic links");
                let link = fs::read_link(from)?;
                if !to.is_symlink() {
                    symlink(&link, to)?;
                }
                resolved.pop();
                let rest = resolved.join(link).join(components.as_path());
                return self.copy_links(&rest, max_links - 1);
            }
        }
        Ok(resolved)
    }

    /// Returns each package that has files in the image, with the `md5sums` lines of those files.
    fn packages(&self) -> Result<Vec<(String, String)>> {
        let is_copied = |line: &&str| {
            let path = line.trim_end().split_once("  ").unwrap_or_default().1;
            // Debian 12's packages list some files under `/lib`, which is a link into `/usr`.
            let paths = [PathBuf::from(path), Path::new("usr").join(path)];
            paths.iter().any(|path| self.files.contains(path))
        };
        let mut packages = Vec::new();
        for name in file_names(&self.debian.join(STATUS_DIRECTORY))? {
            let Some(package) = name.strip_suffix(".md5sums") else {
                continue;
            };
            let all = fs::read_to_string(checksums_path(self.debian, package))?;
            let copied: String = all.split_inclusive('\n').filter(is_copied).collect();
            if !copied.is_empty() {
                packages.push((package.to_owned(), copied));
            }
        }
        Ok(packages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_has_every_iptables_program_that_the_agent_runs() {
        let source = include_str!("../../../overlay-agent/host/firewall/src/foreign/legacy.rs");
        let is_program = |word: &&str| word.starts_with("ip") && word.contains("tables-");
        let programs: BTreeSet<&str> = source.split('"').filter(is_program).collect();
        let in_image = FILES.iter().filter_map(|it| it.strip_prefix("usr/sbin/"));
        assert_eq!(programs, in_image.collect::<BTreeSet<_>>());
    }
}
