//! Lists the crates that are compiled into the agent and its BPF programs. Build-time dependencies,
//! such as procedural macros, are excluded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use crate::cargo_metadata::{self, Package};
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{bpf, command};

/// A crate's name and version. The pair is unique in a lock file, unless two sources provide the
/// same version.
pub type CrateId = (String, String);

/// The metadata of a crate that the SBOM and the licence file need.
#[derive(Debug)]
pub struct Crate {
    /// The crate's licence, as an SPDX expression.
    pub licence: String,
    pub description: Option<String>,
    /// SHA-256 of the crate's registry archive. `None` for workspace crates.
    pub checksum: Option<String>,
    /// The directory that contains the crate's sources.
    pub directory: PathBuf,
    pub dependencies: BTreeSet<CrateId>,
}

pub type Crates = BTreeMap<CrateId, Crate>;

/// Lists the crates in the binaries for `target`, using `cargo tree`, `cargo metadata` and
/// `Cargo.lock`.
pub fn collect(workspace: &Workspace, target: Target) -> Result<Crates> {
    let mut dependencies = BTreeMap::new();
    for (package, triple) in [
        ("overlay-agent", target.triple()),
        ("overlay-ebpf", bpf::target_triple()),
    ] {
        let mut cargo = command::cargo_without_wrapper();
        cargo
            .current_dir(&workspace.root)
            .args(["tree", "--locked", "--package", package])
            .args(["--target", triple, "--edges=normal,no-proc-macro"])
            .args(["--prefix=depth", "--format={p}"]);
        parse_cargo_tree(&command::capture(&mut cargo)?, &mut dependencies)?;
    }
    load_metadata(workspace, dependencies)
}

/// Parses the output of `cargo tree --prefix=depth` into `dependencies`.
///
/// A line such as `2bytes v1.12.2 (*)` starts with its depth. Its parent is the nearest preceding
/// line with a smaller depth.
fn parse_cargo_tree(
    text: &str,
    dependencies: &mut BTreeMap<CrateId, BTreeSet<CrateId>>,
) -> Result<()> {
    let mut ancestors: Vec<CrateId> = Vec::new();
    for line in text.lines() {
        let depth = line.trim_start_matches(|c: char| c.is_ascii_digit());
        let (depth, rest) = line.split_at(line.len() - depth.len());
        let mut words = rest.split(' ');
        let (name, version) = (words.next(), words.next());
        let version = version.and_then(|version| version.strip_prefix('v'));
        let id = name
            .zip(version)
            .map(|(name, version)| (name.to_owned(), version.to_owned()))
            .with_context(|| format!("failed to parse the line `{line}` from `cargo tree`"))?;
        ancestors.truncate(
            depth
                .parse()
                .with_context(|| format!("failed to parse the line `{line}` from `cargo tree`"))?,
        );
        if let Some(parent) = ancestors.last() {
            dependencies
                .entry(parent.clone())
                .or_default()
                .insert(id.clone());
        }
        dependencies.entry(id.clone()).or_default();
        ancestors.push(id);
    }
    Ok(())
}

fn load_metadata(
    workspace: &Workspace,
    dependencies: BTreeMap<CrateId, BTreeSet<CrateId>>,
) -> Result<Crates> {
    let cargo = command::cargo_without_wrapper();
    let listed = cargo_metadata::packages(cargo, &workspace.root, &["--locked"])?;
    let mut checksums = read_checksums(workspace)?;
    let mut packages: BTreeMap<CrateId, Package> = listed
        .into_iter()
        .map(|package| ((package.name.clone(), package.version.clone()), package))
        .collect();
    let mut crates = Crates::new();
    for (id, dependencies) in dependencies {
        let (name, version) = &id;
        let package = packages
            .remove(&id)
            .with_context(|| format!("`cargo metadata` does not list {name} {version}"))?;
        let licence = package
            .license
            .with_context(|| format!("{name} {version} does not declare a licence"))?;
        let krate = Crate {
            // Old manifests write `/` instead of the SPDX operator `OR`.
            licence: licence.replace(" / ", "/").replace('/', " OR "),
            description: package.description,
            checksum: checksums.remove(&id),
            directory: package
                .manifest_path
                .parent()
                .context("the manifest path has no parent directory")?
                .to_owned(),
            dependencies,
        };
        crates.insert(id, krate);
    }
    ensure!(!crates.is_empty(), "`cargo tree` listed no crates");
    Ok(crates)
}

/// Reads the checksums of registry crates from `Cargo.lock`.
fn read_checksums(workspace: &Workspace) -> Result<BTreeMap<CrateId, String>> {
    #[derive(Deserialize)]
    struct Lockfile {
        package: Vec<LockedPackage>,
    }
    #[derive(Deserialize)]
    struct LockedPackage {
        name: String,
        version: String,
        checksum: Option<String>,
    }
    let path = workspace.root.join("Cargo.lock");
    let text =
        fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
    let lock: Lockfile =
        toml::from_str(&text).with_context(|| format!("failed to read {}", path.display()))?;
    let known = lock
        .package
        .into_iter()
        .filter_map(|krate| Some(((krate.name, krate.version), krate.checksum?)));
    Ok(known.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cargo_tree_parser_derives_dependencies_from_line_depth() {
        let text = "0a v1.0.0 (/src/a)\n1b v2.0.0\n2c v3.0.0\n1c v3.0.0 (*)\n1d v4.0.0\n";
        let mut dependencies = BTreeMap::new();
        parse_cargo_tree(text, &mut dependencies).expect("reads");
        let id = |name: &str, version: &str| (name.to_owned(), version.to_owned());
        let dependencies_of = |name, version| Vec::from_iter(&dependencies[&id(name, version)]);
        assert_eq!(
            dependencies_of("a", "1.0.0"),
            [&id("b", "2.0.0"), &id("c", "3.0.0"), &id("d", "4.0.0")]
        );
        assert_eq!(dependencies_of("b", "2.0.0"), [&id("c", "3.0.0")]);
        assert!(dependencies_of("c", "3.0.0").is_empty() && dependencies.len() == 4);
    }
}
