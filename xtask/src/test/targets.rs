//! Discovers the test targets and selects those that match a filter. This uses only
//! `cargo metadata` and the sources, so nothing needs to be built first.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::command;
use crate::workspace::Workspace;

/// The crate that contains the end-to-end tests, which may need root or a guest.
pub const TESTS_CRATE: &str = "overlay-tests";

/// The test binary that contains most end-to-end tests, with one module per subject.
pub const END_TO_END_TARGET: &str = "end_to_end";

/// A cargo target that has tests, or one module of [`END_TO_END_TARGET`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TestTarget {
    /// The name of the crate that contains the target.
    pub package: String,
    /// The name of the cargo target or module. In the `tests` crate, its prefix determines where
    /// the tests run.
    pub name: String,
    /// Whether these are the unit tests of a library or binary.
    pub unit: bool,
    /// The root source file of the cargo target.
    pub source: PathBuf,
    /// The module's source file, if this is a module of [`END_TO_END_TARGET`].
    pub module: Option<PathBuf>,
}

/// The targets and tests that a command-line filter selects.
#[derive(Debug, PartialEq, Eq)]
pub struct Selection {
    pub targets: Vec<TestTarget>,
    /// The filter for individual test names. `None` if all tests of the selected targets run.
    pub test_filter: Option<String>,
}

/// Returns all targets that have tests, sorted by crate and name.
pub fn discover(workspace: &Workspace) -> Result<Vec<TestTarget>> {
    let mut cargo = command::cargo();
    cargo
        .current_dir(&workspace.root)
        .args(["metadata", "--no-deps", "--format-version=1"]);
    expand_modules(parse_metadata(&command::capture(&mut cargo)?)?)
}

/// Replaces [`END_TO_END_TARGET`] with one target for each of its modules.
fn expand_modules(targets: Vec<TestTarget>) -> Result<Vec<TestTarget>> {
    let mut all = Vec::new();
    for target in targets {
        if (target.package.as_str(), target.name.as_str()) != (TESTS_CRATE, END_TO_END_TARGET) {
            all.push(target);
            continue;
        }
        let text = fs::read_to_string(&target.source)
            .with_context(|| format!("failed to read {}", target.source.display()))?;
        let modules = text
            .lines()
            .filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
        all.extend(modules.map(|name| TestTarget {
            name: name.to_owned(),
            module: Some(module_file(&target.source, name)),
            ..target.clone()
        }));
    }
    Ok(all)
}

/// Returns the source file of the module `name`: `NAME.rs` or `NAME/mod.rs` in the directory of
/// `parent_file`.
fn module_file(parent_file: &Path, name: &str) -> PathBuf {
    let file = parent_file.with_file_name(format!("{name}.rs"));
    match file.exists() {
        true => file,
        false => parent_file.with_file_name(name).join("mod.rs"),
    }
}

fn parse_metadata(metadata: &str) -> Result<Vec<TestTarget>> {
    #[derive(serde::Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }
    #[derive(serde::Deserialize)]
    struct Package {
        name: String,
        targets: Vec<CargoTarget>,
    }
    #[derive(serde::Deserialize)]
    struct CargoTarget {
        name: String,
        kind: Vec<String>,
        src_path: PathBuf,
        test: bool,
    }
    let metadata: Metadata =
        serde_json::from_str(metadata).context("failed to parse the output of `cargo metadata`")?;
    let mut targets: Vec<TestTarget> = metadata
        .packages
        .into_iter()
        .flat_map(|package| {
            let tested = package.targets.into_iter().filter(|target| target.test);
            tested.map(move |target| TestTarget {
                package: package.name.clone(),
                name: target.name,
                unit: !target.kind.iter().any(|kind| kind == "test"),
                source: target.src_path,
                module: None,
            })
        })
        .collect();
    targets.sort();
    Ok(targets)
}

/// Applies a command-line filter to the targets.
///
/// If `filter` matches target names in the `tests` crate, all tests of those targets are selected.
/// Otherwise, the result contains every target whose sources define a matching test.
pub fn select(all: Vec<TestTarget>, filter: Option<&str>) -> Selection {
    let Some(filter) = filter else {
        return Selection {
            targets: all,
            test_filter: None,
        };
    };
    let named =
        |target: &&TestTarget| target.package == TESTS_CRATE && target.name.contains(filter);
    let named: Vec<TestTarget> = all.iter().filter(named).cloned().collect();
    if !named.is_empty() {
        return Selection {
            targets: named,
            test_filter: None,
        };
    }
    // libtest matches the filter against a test's full path, but a source file contains only the
    // last segment.
    let name = filter.rsplit("::").next().unwrap_or(filter);
    let has_matching_test = |target: &TestTarget| {
        source_files(target)
            .iter()
            .filter_map(|file| fs::read_to_string(file).ok())
            .any(|text| candidate_test_names(&text).any(|known| known.contains(name)))
    };
    Selection {
        targets: all.into_iter().filter(has_matching_test).collect(),
        test_filter: Some(filter.to_owned()),
    }
}

/// Returns the source files of a target: the file itself for a single-file test, and otherwise all
/// Rust files under the directory of its root file.
pub fn source_files(target: &TestTarget) -> Vec<PathBuf> {
    let first = target.module.as_ref().unwrap_or(&target.source);
    let is_single_file = !target.unit
        && first
            .file_stem()
            .is_some_and(|stem| stem != "main" && stem != "mod");
    if is_single_file {
        return vec![first.clone()];
    }
    let mut files = Vec::new();
    let mut directories: Vec<PathBuf> = first.parent().map(Path::to_owned).into_iter().collect();
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path);
            }
        }
    }
    files
}

/// Returns the identifiers in the source `text` that could be test names: function names, and the
/// `name: …;` entries of test-generating macros.
fn candidate_test_names(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| {
        let line = line.trim_start();
        let line = line.strip_prefix("async ").unwrap_or(line);
        let (name, _) = match line.strip_prefix("fn ") {
            Some(function) => function.split_once('(')?,
            None => line
                .split_once(": ")
                .filter(|(_, rest)| rest.ends_with(';'))?,
        };
        let word = |c: char| c.is_alphanumeric() || c == '_';
        name.chars().all(word).then_some(name)
    })
}

/// Returns the names of the crates that contain `targets`.
pub fn packages<'a>(targets: impl IntoIterator<Item = &'a TestTarget>) -> BTreeSet<&'a str> {
    let names = targets.into_iter().map(|target| target.package.as_str());
    names.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workspace_targets() -> Vec<TestTarget> {
        let metadata = command::cargo()
            .args(["metadata", "--no-deps", "--format-version=1"])
            .current_dir(std::env::var("CARGO_MANIFEST_DIR").unwrap())
            .output()
            .expect("cargo runs");
        let targets =
            parse_metadata(&String::from_utf8_lossy(&metadata.stdout)).expect("valid metadata");
        expand_modules(targets).expect("the tests' modules")
    }

    fn selected(filter: &str) -> (Vec<String>, bool) {
        let Selection {
            targets,
            test_filter,
        } = select(workspace_targets(), Some(filter));
        (
            targets.into_iter().map(|t| t.name).collect(),
            test_filter.is_some(),
        )
    }

    #[test]
    fn filter_matching_a_module_selects_all_its_tests() {
        assert_eq!(
            selected("encrypted_drift"),
            (vec!["encrypted_drift".to_owned()], false)
        );
        let (plain, tests) = selected("plain_");
        assert!(plain.len() > 5 && !tests, "{plain:?}");
    }

    #[test]
    fn filter_matches_test_names_in_any_crate() {
        // Find a test by its bare name, by its module path, and when a macro generates it.
        assert_eq!(
            selected("filter_matches_test_names_in_any"),
            (vec!["xtask".to_owned()], true)
        );
        assert_eq!(
            selected("targets::tests::filter_matches_test_names").0,
            ["xtask"]
        );
        assert_eq!(
            selected("audit_drops_cleartext_on_egress").0,
            ["kernel_programs"]
        );
        assert_eq!(
            selected("there_is_no_such_test_".repeat(2).as_str()).0,
            [""; 0]
        );
    }
}
