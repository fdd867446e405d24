//! The crates that go into the programs: those of the agent, and of the BPF programs in it. What only runs while they
//! are built, as macros do, is none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::target::Target;
use crate::workspace::Workspace;
use crate::{bpf, command};

/// Name and version, which are unique in a lock file unless two sources have the same.
pub type Id = (String, String);

/// One crate.
#[derive(Debug)]
pub struct Crate {
    /// An SPDX expression.
    pub licence: String,
    pub description: Option<String>,
    /// SHA-256 of its archive; none for our own.
    pub checksum: Option<String>,
    /// Where its sources are.
    pub directory: PathBuf,
    pub needs: BTreeSet<Id>,
}

pub type Crates = BTreeMap<Id, Crate>;

/// All of them, by what cargo builds and what `Cargo.lock` has of each.
pub fn of(workspace: &Workspace, target: Target) -> Result<Crates> {
    let mut needs = BTreeMap::new();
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
        read_tree(&command::capture(&mut cargo)?, &mut needs)?;
    }
    describe(workspace, needs)
}

/// Reads lines such as `2bytes v1.12.2 (*)`, each of which is needed by the last one above that has a smaller number.
fn read_tree(text: &str, needs: &mut BTreeMap<Id, BTreeSet<Id>>) -> Result<()> {
    let mut above: Vec<Id> = Vec::new();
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
        above.truncate(
            depth
                .parse()
                .with_context(|| format!("failed to parse the line `{line}` from `cargo tree`"))?,
        );
        if let Some(parent) = above.last() {
            needs.entry(parent.clone()).or_default().insert(id.clone());
        }
        needs.entry(id.clone()).or_default();
        above.push(id);
    }
    Ok(())
}

fn describe(workspace: &Workspace, needs: BTreeMap<Id, BTreeSet<Id>>) -> Result<Crates> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }
    #[derive(Deserialize)]
    struct Package {
        name: String,
        version: String,
        license: Option<String>,
        description: Option<String>,
        manifest_path: PathBuf,
    }
    let mut cargo = command::cargo_without_wrapper();
    cargo
        .current_dir(&workspace.root)
        .args(["metadata", "--locked", "--format-version=1"]);
    let metadata: Metadata = serde_json::from_str(&command::capture(&mut cargo)?)
        .context("failed to parse the output of `cargo metadata`")?;
    let mut checksums = checksums(workspace)?;
    let mut packages: BTreeMap<Id, Package> = metadata
        .packages
        .into_iter()
        .map(|package| ((package.name.clone(), package.version.clone()), package))
        .collect();
    let mut crates = Crates::new();
    for (id, needs) in needs {
        let (name, version) = &id;
        let package = packages
            .remove(&id)
            .with_context(|| format!("`cargo metadata` does not list {name} {version}"))?;
        let licence = package
            .license
            .with_context(|| format!("{name} {version} does not declare a licence"))?;
        let one = Crate {
            // The notation of old manifests.
            licence: licence.replace(" / ", "/").replace('/', " OR "),
            description: package.description,
            checksum: checksums.remove(&id),
            directory: package
                .manifest_path
                .parent()
                .context("the manifest path has no parent directory")?
                .to_owned(),
            needs,
        };
        crates.insert(id, one);
    }
    ensure!(!crates.is_empty(), "`cargo tree` listed no crates");
    Ok(crates)
}

/// Those of `Cargo.lock`.
fn checksums(workspace: &Workspace) -> Result<BTreeMap<Id, String>> {
    #[derive(Deserialize)]
    struct Lock {
        package: Vec<Locked>,
    }
    #[derive(Deserialize)]
    struct Locked {
        name: String,
        version: String,
        checksum: Option<String>,
    }
    let path = workspace.root.join("Cargo.lock");
    let text =
        fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
    let lock: Lock =
        toml::from_str(&text).with_context(|| format!("failed to read {}", path.display()))?;
    let known = lock
        .package
        .into_iter()
        .filter_map(|one| Some(((one.name, one.version), one.checksum?)));
    Ok(known.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_needed_by_the_last_one_that_is_less_deep() {
        let text = "0a v1.0.0 (/src/a)\n1b v2.0.0\n2c v3.0.0\n1c v3.0.0 (*)\n1d v4.0.0\n";
        let mut needs = BTreeMap::new();
        read_tree(text, &mut needs).expect("reads");
        let id = |name: &str, version: &str| (name.to_owned(), version.to_owned());
        let of = |name, version| Vec::from_iter(&needs[&id(name, version)]);
        assert_eq!(
            of("a", "1.0.0"),
            [&id("b", "2.0.0"), &id("c", "3.0.0"), &id("d", "4.0.0")]
        );
        assert_eq!(of("b", "2.0.0"), [&id("c", "3.0.0")]);
        assert!(of("c", "3.0.0").is_empty() && needs.len() == 4);
    }
}
