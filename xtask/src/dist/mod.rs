//! `cargo xtask dist`: builds the release artifacts. These are a Debian package, an RPM and a
//! tarball with the same files, and a container image, Helm chart and manifest for Kubernetes.

mod archive;
mod base;
mod binaries;
mod chart;
mod crates;
mod deb;
mod kubernetes;
mod libraries;
mod licences;
pub mod previous_image;
mod release;
mod rpm;
mod sbom;
mod tree;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

pub use self::binaries::build_debug;
pub use self::release::Release;
use self::tree::{IMAGE_PROGRAMS, InstallTree, Sources};
use crate::atomic::create_dir_atomically;
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{command, helm, tools, ui};

/// The tools, other than cargo, that are needed to build the packages.
pub const TOOLS: &[tools::Tool] = &[
    tools::Tool {
        probe: &["dpkg-deb"],
        packages: &["dpkg"],
        purpose: "builds the Debian package",
    },
    tools::Tool {
        probe: &["strip"],
        packages: &["binutils"],
        purpose: "strips symbols and debug information from the binaries",
    },
    tools::Tool {
        probe: &["gzip"],
        packages: &["gzip"],
        purpose: "compresses the manual pages and the archive",
    },
];

const CHECKSUM_FILE: &str = "SHA256SUMS";
const ARTIFACT_SUFFIXES: [&str; 6] = [".deb", ".rpm", ".tar.gz", ".oci.tar", ".tgz", MANIFEST];
const IMAGE: &str = "the Kubernetes image";
const MANIFEST: &str = "overlay.yaml";

/// Arguments of `dist`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// CPU architectures to build for, separated by commas. They share one multi-architecture image
    /// [default: this machine's architecture]
    #[arg(long, value_enum, value_delimiter = ',')]
    target: Vec<Target>,
    /// Package debug binaries. They build faster, but are large and run slowly
    #[arg(long)]
    dev: bool,
    /// Image name that Kubernetes nodes use to pull the image [default: localhost/overlay:VERSION]
    #[arg(long, value_name = "REGISTRY/NAME:TAG", value_parser = kubernetes::parse_image_name)]
    image: Option<String>,
}

impl Arguments {
    /// The image needs Debian's packages and the manifest needs Helm, but the other artifacts need
    /// neither. A failure of these two is therefore fatal only with `--image`.
    fn skip_or_fail<T>(&self, artifact: &str, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if self.image.is_none() => {
                ui::warn(format_args!("skipping {artifact}: {error:#}"));
                Ok(None)
            }
            Err(error) => Err(error.context(format!("cannot build {artifact}"))),
        }
    }
}

/// The trade-off between package size and packaging time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// Compressed for distribution. Higher levels would add a minute to the build.
    Small,
    /// Minimal or no compression, for development and tests.
    Fast,
}

/// The format of a package.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Deb,
    Rpm,
}

/// Runs `cargo xtask dist`.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    tools::ensure(workspace, &[TOOLS, tools::RPM_TOOLS].concat())?;
    let native = Target::native()?;
    let mut targets = BTreeSet::from_iter(arguments.target.iter().copied());
    if targets.is_empty() {
        targets.insert(native);
    }
    let release = Release::from_git(workspace)?;
    let checked = (targets.iter()).try_for_each(|it| base::check_available(workspace, *it));
    let has_base = arguments.skip_or_fail(IMAGE, checked)?.is_some();
    let has_helm = arguments
        .skip_or_fail(MANIFEST, helm::find(workspace))?
        .is_some();
    let mut builds = Vec::new();
    for target in targets {
        let programs = match arguments.dev {
            true => build_debug(workspace, target)?,
            false => binaries::build_optimised(workspace, target)?,
        };
        // Cargo ignores a profile's `strip` for a package that has its own profile settings.
        let programs = binaries::copy_stripped(workspace, target, &programs, &binaries::ALL)?;
        builds.push((target, programs));
    }
    let native_programs = match builds.iter().find(|(target, _)| *target == native) {
        Some((_, programs)) => programs.clone(),
        None => build_debug(workspace, native)?,
    };
    let compression = match arguments.dev {
        true => Compression::Fast,
        false => Compression::Small,
    };
    let _timed = ui::timed("packing");
    let out = workspace.target.join("dist");
    fs::create_dir_all(&out).with_context(|| format!("failed to create {}", out.display()))?;
    let stage = workspace.cache_dir().join("dist");
    let mut artifacts = Vec::new();
    for (target, programs) in &builds {
        let sources = Sources {
            programs,
            native_programs: &native_programs,
            configuration: None,
        };
        let files = tree::collect(workspace, *target, &release, sources)?;
        remove_old_artifacts(&out, *target)?;
        artifacts.extend(pack(&files, *target, &release, compression, &stage, &out)?);
        let rpm = rpm::build(workspace, &files, *target, &release, compression, &out);
        artifacts.push(rpm.context("failed to build the RPM")?);
    }
    let default_name = kubernetes::default_image_name(&release);
    let name = arguments.image.as_ref().unwrap_or(&default_name);
    if has_base {
        let image = kubernetes::build(workspace, &builds, &release, name, compression, &out);
        artifacts.extend(arguments.skip_or_fail(IMAGE, image)?);
    }
    let chart = chart::package(workspace, &release, name, &out)?;
    if has_helm {
        let manifest = chart::render_manifest(workspace, &chart);
        artifacts.extend(arguments.skip_or_fail(MANIFEST, manifest)?);
    }
    artifacts.push(chart);
    for file in artifacts {
        let size = fs::metadata(&file)?.len() as f64 / 1e6;
        ui::note(format_args!("{} ({size:.1} MB)", file.display()));
    }
    write_checksums(&out)
}

/// Builds only the Kubernetes image, chart and manifest, for tests, from the existing binaries in
/// `programs`.
///
/// The agent's binary is stored beside the image, and the tests add it to the unpacked layer.
/// Otherwise, every cluster would spend seconds on hashing a debug binary of 100 MB.
pub fn build_test_dist(workspace: &Workspace, programs: &Path, out: &Path) -> Result<()> {
    let release = Release::for_tests(workspace);
    let name = kubernetes::default_image_name(&release);
    let builds = [strip_for_image(workspace, Target::native()?, programs)?];
    let move_agent = |root: &Path| {
        let moved = fs::rename(
            root.join("usr/bin/overlay-agent"),
            out.join("overlay-agent"),
        );
        moved.context("failed to move the agent out of the image")
    };
    let fast = Compression::Fast;
    kubernetes::build_edited(workspace, &builds, &release, &name, fast, out, move_agent)?;
    let chart = chart::package(workspace, &release, &name, out)?;
    chart::render_manifest(workspace, &chart).map(drop)
}

/// Builds only the Kubernetes image, for tests, from the existing binaries in `programs`. Returns
/// the path of its archive in `out`.
pub fn build_test_image(
    workspace: &Workspace,
    target: Target,
    programs: &Path,
    out: &Path,
) -> Result<PathBuf> {
    let release = Release::for_tests(workspace);
    let name = kubernetes::default_image_name(&release);
    let builds = [strip_for_image(workspace, target, programs)?];
    kubernetes::build(workspace, &builds, &release, &name, Compression::Fast, out)
}

fn strip_for_image(
    workspace: &Workspace,
    target: Target,
    programs: &Path,
) -> Result<(Target, PathBuf)> {
    tools::ensure(workspace, TOOLS)?;
    let names = IMAGE_PROGRAMS.map(|(name, _)| name);
    binaries::copy_stripped(workspace, target, programs, &names).map(|it| (target, it))
}

/// Collects the files of a package, for tests, with the existing binaries in `programs`.
///
/// `previous_configuration` is set for the previous release.
pub fn collect_test_files(
    workspace: &Workspace,
    release: &Release,
    programs: &Path,
    previous_configuration: Option<Vec<u8>>,
) -> Result<InstallTree> {
    tools::ensure(workspace, TOOLS)?;
    let native = Target::native()?;
    let programs = binaries::copy_stripped(workspace, native, programs, &binaries::ALL)?;
    let sources = Sources {
        programs: &programs,
        native_programs: &programs,
        configuration: previous_configuration,
    };
    tree::collect(workspace, native, release, sources)
}

/// Builds one package from the result of the latest call to [`collect_test_files`].
pub fn build_test_package(
    workspace: &Workspace,
    format: Format,
    release: &Release,
    files: &InstallTree,
    out: &Path,
) -> Result<PathBuf> {
    let native = Target::native()?;
    if format == Format::Rpm {
        return rpm::build(workspace, files, native, release, Compression::Fast, out);
    }
    let stage = workspace.cache_dir().join("dist-for-tests");
    create_dir_atomically(&stage, |stage| files.write(stage))?;
    let deb = deb::build(&stage, native, release, Compression::Fast, out)?;
    fs::remove_dir_all(&stage).with_context(|| format!("failed to remove {}", stage.display()))?;
    Ok(deb)
}

/// Writes the Debian package and the tarball into `out`. `stage` is a temporary directory that is
/// removed afterwards.
fn pack(
    files: &InstallTree,
    target: Target,
    release: &Release,
    compression: Compression,
    stage: &Path,
    out: &Path,
) -> Result<[PathBuf; 2]> {
    let name = format!("overlay-{}-{}-linux", release.version, target.linux_arch());
    let root = stage.join(name);
    create_dir_atomically(&root, |root| files.write(root))?;
    let archive = archive::build(&root, release, compression, out)?;
    let deb = deb::build(&root, target, release, compression, out)?;
    fs::remove_dir_all(stage).with_context(|| format!("failed to remove {}", stage.display()))?;
    Ok([deb, archive])
}

/// Returns the sorted file names of the release artifacts in `out`.
fn list_artifacts(out: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(out).with_context(|| format!("failed to list {}", out.display()))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut packages: Vec<String> = names
        .filter(|name| name.starts_with("overlay"))
        .filter(|name| {
            ARTIFACT_SUFFIXES
                .iter()
                .any(|suffix| name.ends_with(suffix))
        })
        .collect();
    packages.sort();
    Ok(packages)
}

/// Removes the earlier packages and images for `target`, the chart and the manifest, so that a
/// pattern such as `overlay_*.deb` matches only the new file.
fn remove_old_artifacts(out: &Path, target: Target) -> Result<()> {
    let suffixes = [
        format!("_{}.deb", target.debian_arch()),
        format!(".{}.rpm", target.linux_arch()),
        format!("-{}-linux.tar.gz", target.linux_arch()),
        ".tgz".to_owned(),
    ];
    for package in list_artifacts(out)? {
        let is_image = package.ends_with(".oci.tar") && package.contains(target.linux_arch());
        if is_image || package == MANIFEST || suffixes.iter().any(|it| package.ends_with(it)) {
            let package = out.join(package);
            fs::remove_file(&package)
                .with_context(|| format!("failed to remove {}", package.display()))?;
        }
    }
    Ok(())
}

/// Writes the checksums of all artifacts in `out`, in the format that `sha256sum --check` reads.
fn write_checksums(out: &Path) -> Result<()> {
    let mut sha256sum = std::process::Command::new("sha256sum");
    sha256sum.current_dir(out).args(list_artifacts(out)?);
    let sums = command::capture(&mut sha256sum)?;
    fs::write(out.join(CHECKSUM_FILE), sums)
        .with_context(|| format!("failed to write {CHECKSUM_FILE}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs a fixed set of files in a temporary directory named after `name`, and returns the
    /// contents of both packages.
    fn build_packages(name: &str) -> [Vec<u8>; 2] {
        let directory = std::env::temp_dir().join(format!("overlay-{name}-{}", std::process::id()));
        let out = directory.join("out");
        fs::create_dir_all(&out).expect("a directory");
        let program = command::find_program("true").expect("a program");
        let mut files = InstallTree::default();
        files.add_program(tree::AGENT, program);
        files.add_links();
        files.add_file(tree::CONFIG_PATH, "");
        let release = Release {
            version: "1.2.3".to_owned(),
            epoch: 1_000_000_000,
        };
        let (native, stage) = (Target::native().expect("known"), directory.join("stage"));
        let packages =
            pack(&files, native, &release, Compression::Fast, &stage, &out).expect("packs");
        let bytes = packages.map(|package| fs::read(package).expect("a package"));
        fs::remove_dir_all(&directory).expect("the directory is removed");
        bytes
    }

    #[test]
    fn other_architectures_and_files_of_the_user_are_kept() {
        let out = std::env::temp_dir().join(format!("overlay-old-{}", std::process::id()));
        fs::create_dir_all(&out).expect("a directory");
        let kept = [
            "overlay-1-x86_64.oci.tar",
            "overlay-1-1.x86_64.rpm",
            "overlay-values.yaml",
            "overlay_1_amd64.deb",
        ];
        let old = [
            "overlay-1-x86_64-aarch64.oci.tar",
            "overlay-1-1.aarch64.rpm",
            "overlay-1.tgz",
            "overlay_1_arm64.deb",
            MANIFEST,
        ];
        for name in kept.iter().chain(&old) {
            fs::write(out.join(name), "").expect("a file");
        }
        remove_old_artifacts(&out, Target::Aarch64).expect("removes");
        assert!(kept.iter().all(|name| out.join(name).exists()));
        assert!(!old.iter().any(|name| out.join(name).exists()));
        fs::remove_dir_all(&out).expect("the directory is removed");
    }

    #[test]
    fn packages_are_reproducible() {
        if command::find_program("dpkg-deb").is_none() {
            return println!("SKIPPED: dpkg is not installed");
        }
        let first = build_packages("first");
        // Timestamps in archives have a resolution of one second, so let the clock advance by more
        // than that.
        std::thread::sleep(std::time::Duration::from_millis(1100));
        let second = build_packages("another-directory");
        assert!(first == second, "the packages differ");
    }
}
