//! The verb `dist`: what a host installs, as a Debian package and as an archive of the same files, and what Kubernetes runs.

mod archive;
mod crates;
mod deb;
mod kubernetes;
mod libraries;
mod licences;
mod parts;
mod programs;
mod release;
mod target;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

pub use self::release::Release;
pub use self::target::Target;
use self::tree::{Files, Sources};
use crate::workspace::{Workspace, create_dir_atomically};
use crate::{command, setup, ui};

/// What packing needs besides cargo.
pub const TOOLS: &[setup::Tool] = &[
    setup::Tool {
        probe: &["dpkg-deb"],
        packages: &["dpkg"],
        purpose: "builds the Debian package",
    },
    setup::Tool {
        probe: &["strip"],
        packages: &["binutils"],
        purpose: "strips debug information from the binaries",
    },
    setup::Tool {
        probe: &["gzip"],
        packages: &["gzip"],
        purpose: "compresses the manual pages and the archive",
    },
];

const SUMS: &str = "SHA256SUMS";
const ENDS: [&str; 4] = [".deb", ".tar.gz", ".oci.tar", ".yaml"];

/// Arguments of `dist`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// CPU architecture to build for [default: this machine's architecture]
    #[arg(long, value_enum)]
    target: Option<Target>,
    /// Package the debug binaries from `cargo xtask build`. They build faster, but are large and
    /// run slowly
    #[arg(long, conflicts_with = "target")]
    dev: bool,
    /// Image name that Kubernetes nodes use to pull the image [default: localhost/overlay:VERSION]
    #[arg(long, value_name = "REGISTRY/NAME:TAG", value_parser = kubernetes::image_name)]
    image: Option<String>,
}

/// How the files are packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// Compressed for distribution. Higher levels would add a minute to the build.
    Small,
    /// As fast as it gets.
    Fast,
}

/// The verb.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    setup::ensure(workspace, TOOLS)?;
    let here = Target::here()?;
    let target = arguments.target.unwrap_or(here);
    let release = Release::find(workspace)?;
    let (programs, packing) = if arguments.dev {
        let programs = programs::unoptimised(workspace)?;
        let programs = programs::stripped(workspace, &programs)?;
        (programs, Packing::Fast)
    } else {
        (programs::optimised(workspace, target)?, Packing::Small)
    };
    let pages_of = match target == here {
        true => programs.clone(),
        false => programs::unoptimised(workspace)?,
    };
    let sources = Sources {
        programs: &programs,
        pages_of: &pages_of,
        configuration: None,
    };
    let _timed = ui::timed("packing");
    let files = tree::collect(workspace, target, &release, sources)?;
    let out = workspace.target.join("dist");
    fs::create_dir_all(&out).with_context(|| format!("failed to create {}", out.display()))?;
    remove_earlier(&out, target)?;
    let stage = workspace.cache_dir().join("dist");
    let mut made = pack(&files, target, &release, packing, &stage, &out)?.to_vec();
    let name = arguments.image.as_deref();
    match kubernetes::build(workspace, &files, target, &release, name, &out) {
        Ok(both) => made.extend(both),
        // It is made of Debian's packages, and the others are made on Ubuntu, too.
        Err(error) if name.is_none() => {
            ui::warn(format_args!("skipping the Kubernetes image: {error:#}"))
        }
        Err(error) => return Err(error),
    }
    for file in made {
        let size = fs::metadata(&file)?.len() as f64 / 1e6;
        ui::note(format_args!("{} ({size:.1} MB)", file.display()));
    }
    write_sums(&out)
}

/// Image and manifest alone, of programs that are there already: for tests.
pub fn kubernetes_for_tests(workspace: &Workspace, programs: &Path, out: &Path) -> Result<()> {
    let release = Release::for_tests(workspace);
    let files = files_for_tests(workspace, &release, programs, None)?;
    kubernetes::build(workspace, &files, Target::here()?, &release, None, out).map(drop)
}

/// The Debian package alone, of programs that are there already: for tests.
pub fn deb_for_tests(
    workspace: &Workspace,
    release: &Release,
    programs: &Path,
    configuration: Option<Vec<u8>>,
    out: &Path,
) -> Result<PathBuf> {
    let files = files_for_tests(workspace, release, programs, configuration)?;
    let stage = workspace.cache_dir().join("dist-for-tests");
    create_dir_atomically(&stage, |stage| files.write(stage))?;
    let deb = deb::build(&stage, Target::here()?, release, Packing::Fast, out)?;
    fs::remove_dir_all(&stage).with_context(|| format!("failed to remove {}", stage.display()))?;
    Ok(deb)
}

fn files_for_tests(
    workspace: &Workspace,
    release: &Release,
    programs: &Path,
    configuration: Option<Vec<u8>>,
) -> Result<Files> {
    setup::ensure(workspace, TOOLS)?;
    let programs = programs::stripped(workspace, programs)?;
    let sources = Sources {
        programs: &programs,
        pages_of: &programs,
        configuration,
    };
    tree::collect(workspace, Target::here()?, release, sources)
}

/// Writes both packages into `out`, by way of the directory `stage`.
fn pack(
    files: &Files,
    target: Target,
    release: &Release,
    packing: Packing,
    stage: &Path,
    out: &Path,
) -> Result<[PathBuf; 2]> {
    let name = format!("overlay-{}-{}-linux", release.version, target.machine());
    let root = stage.join(name);
    create_dir_atomically(&root, |root| files.write(root))?;
    let archive = archive::build(&root, release, packing, out)?;
    let deb = deb::build(&root, target, release, packing, out)?;
    fs::remove_dir_all(stage).with_context(|| format!("failed to remove {}", stage.display()))?;
    Ok([deb, archive])
}

/// The packages in `out`, by name.
fn packages(out: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(out).with_context(|| format!("failed to list {}", out.display()))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut packages: Vec<String> = names
        .filter(|name| name.starts_with("overlay"))
        .filter(|name| ENDS.iter().any(|end| name.ends_with(end)))
        .collect();
    packages.sort();
    Ok(packages)
}

/// `overlay_*.deb` names one package then.
fn remove_earlier(out: &Path, target: Target) -> Result<()> {
    let ends = [
        format!("_{}.deb", target.debian()),
        format!("-{}-linux.tar.gz", target.machine()),
        format!("-{}.oci.tar", target.machine()),
    ];
    for package in packages(out)? {
        if ends.iter().any(|end| package.ends_with(end)) {
            let package = out.join(package);
            fs::remove_file(&package)
                .with_context(|| format!("failed to remove {}", package.display()))?;
        }
    }
    Ok(())
}

/// As `sha256sum --check` reads it.
fn write_sums(out: &Path) -> Result<()> {
    let mut sha256sum = std::process::Command::new("sha256sum");
    sha256sum.current_dir(out).args(packages(out)?);
    let sums = command::capture(&mut sha256sum)?;
    fs::write(out.join(SUMS), sums).with_context(|| format!("failed to write {SUMS}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs the same files in a directory of this name.
    fn packed(name: &str) -> [Vec<u8>; 2] {
        let directory = std::env::temp_dir().join(format!("overlay-{name}-{}", std::process::id()));
        let out = directory.join("out");
        fs::create_dir_all(&out).expect("a directory");
        let program = std::env::current_exe().expect("a program");
        let mut files = Files::default();
        for name in tree::PROGRAMS {
            files.program(name, program.clone());
        }
        files.text(tree::CONFIGURATION, "");
        let release = Release {
            version: "1.2.3".to_owned(),
            epoch: 1_000_000_000,
        };
        let (here, stage) = (Target::here().expect("known"), directory.join("stage"));
        let packages = pack(&files, here, &release, Packing::Fast, &stage, &out).expect("packs");
        let bytes = packages.map(|package| fs::read(package).expect("a package"));
        fs::remove_dir_all(&directory).expect("our own directory");
        bytes
    }

    #[test]
    fn the_same_files_make_the_same_packages_anywhere_and_later() {
        let first = packed("first");
        // File systems and archives keep times in seconds.
        std::thread::sleep(std::time::Duration::from_millis(1100));
        let second = packed("another-directory");
        assert!(first == second, "the packages differ");
    }
}
