//! Discovers the test targets and selects those that match a filter. This uses only
//! `cargo metadata` and the sources, so nothing needs to be built first.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use crate::workspace::{self, Workspace};
use crate::{cargo_metadata, command};

/// The crate that contains the end-to-end tests, which may need root or a guest.
pub const TESTS_CRATE: &str = "overlay-tests";

/// The crate whose tests use the rigs of the benchmarks. They count as end-to-end tests.
pub const BENCHMARKS_CRATE: &str = "overlay-benchmarks";

pub const ORCHESTRATORS_CRATE: &str = "overlay-orchestrators";

/// Returns the test binary of `package` that has one module of end-to-end tests per subject.
pub fn end_to_end_target(package: &str) -> Option<&'static str> {
    match package {
        TESTS_CRATE => Some("end_to_end"),
        BENCHMARKS_CRATE => Some("measurements"),
        _ => None,
    }
}

/// Returns whether the tests of `package` may need root or a guest.
pub fn has_end_to_end_tests(package: &str) -> bool {
    end_to_end_target(package).is_some()
}

/// A cargo target that has tests, or one module of an [`end_to_end_target`].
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
    /// The module's source file, if this is a module of an [`end_to_end_target`].
    pub module: Option<PathBuf>,
}

/// The selected targets, each with the command-line filters that apply to it.
pub type Selection = BTreeMap<TestTarget, Vec<String>>;

/// Returns all targets that have tests, sorted by crate and name.
pub fn discover(workspace: &Workspace) -> Result<Vec<TestTarget>> {
    expand_modules(cargo_targets(&workspace.root)?)
}

/// Replaces each [`end_to_end_target`] with one target for each of its modules.
fn expand_modules(targets: Vec<TestTarget>) -> Result<Vec<TestTarget>> {
    let mut all = Vec::new();
    for target in targets {
        if end_to_end_target(&target.package) != Some(&target.name) {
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

/// Returns the cargo targets that have tests in the workspace at `root`.
fn cargo_targets(root: &Path) -> Result<Vec<TestTarget>> {
    let packages = cargo_metadata::packages(command::cargo(), root, &["--no-deps"])?;
    let mut targets: Vec<TestTarget> = packages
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

/// Applies the command-line filters to the targets. Without a filter, all targets are selected.
pub fn select(all: &[TestTarget], filters: &[String]) -> Result<Selection> {
    if filters.is_empty() {
        return Ok(all.iter().map(|it| (it.clone(), Vec::new())).collect());
    }
    let mut selection = Selection::new();
    for filter in filters {
        let targets = matching(all, filter);
        ensure!(!targets.is_empty(), "no test name contains `{filter}`");
        for target in targets {
            selection
                .entry(target.clone())
                .or_default()
                .push(filter.clone());
        }
    }
    Ok(selection)
}

/// Returns the targets of the `tests` crate whose names match `filter`. If there are none, returns
/// the integration tests named `filter`, and every target whose sources define a matching test.
fn matching<'a>(all: &'a [TestTarget], filter: &str) -> Vec<&'a TestTarget> {
    let module = filter.split("::").next().unwrap_or(filter);
    let is_named = |it: &&TestTarget| {
        has_end_to_end_tests(&it.package) && (it.name.contains(filter) || it.name == module)
    };
    let named = Vec::from_iter(all.iter().filter(is_named));
    if !named.is_empty() {
        return named;
    }
    // libtest matches the filter against a test's full path, but a source file contains only the
    // last segment.
    let name = filter.rsplit("::").next().unwrap_or(filter);
    let has_matching_test = |target: &&TestTarget| {
        source_files(target)
            .iter()
            .filter_map(|file| fs::read_to_string(file).ok())
            .any(|text| {
                text.contains(name)
                    && (candidate_test_names(&text).any(|known| known.contains(name))
                        || (target.module.is_some() && text.contains(&format!("mod {name}"))))
            })
    };
    let is_program = |it: &&TestTarget| !it.unit && it.name == filter;
    all.iter()
        .filter(|it| is_program(it) || has_matching_test(it))
        .collect()
}

/// Returns the source files of a target: its root file, and all Rust files in the directory of its
/// submodules.
pub fn source_files(target: &TestTarget) -> Vec<PathBuf> {
    let first = target.module.as_ref().unwrap_or(&target.source);
    let has_own_name = !target.unit
        && first
            .file_stem()
            .is_some_and(|stem| stem != "main" && stem != "mod");
    match has_own_name {
        true => [
            vec![first.clone()],
            workspace::source_files(&first.with_extension("")),
        ]
        .concat(),
        false => first
            .parent()
            .map_or_else(Vec::new, workspace::source_files),
    }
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
pub mod testing {
    use super::super::threat_model::append_sources;
    use super::*;

    /// Asserts that `name` is an end-to-end module, or `module::start` for a test in that module.
    pub fn assert_exists(name: &str) {
        let (module, test) = name.split_once("::").unwrap_or((name, ""));
        let test = test.rsplit("::").next().unwrap_or(test);
        let [path, benchmark] = ["tests/tests", "tests/benchmarks/tests"]
            .map(|it| crate::workspace::root_in_tests().join(it).join(module));
        let path = if benchmark.with_extension("rs").exists() {
            benchmark
        } else {
            path
        };
        let mut sources = std::fs::read_to_string(path.with_extension("rs")).unwrap_or_default();
        if path.is_dir() {
            append_sources(&path, &mut sources);
        }
        assert!(
            sources.contains(&format!("fn {test}")),
            "`{name}` does not exist"
        );
    }

    pub fn workspace_targets() -> Vec<TestTarget> {
        let targets = cargo_targets(&crate::workspace::root_in_tests()).expect("valid metadata");
        expand_modules(targets).expect("the tests' modules")
    }
}

#[cfg(test)]
mod tests {
    use super::testing::workspace_targets;
    use super::*;

    fn selected(filters: &str) -> Result<Vec<String>> {
        let filters = Vec::from_iter(filters.split(' ').map(str::to_owned));
        let selection = select(&workspace_targets(), &filters)?;
        Ok(selection.into_keys().map(|it| it.name).collect())
    }

    #[test]
    fn each_filter_selects_the_modules_that_it_names() {
        assert_eq!(
            selected("vm_soak plain_kubernetes::health").unwrap(),
            ["plain_kubernetes", "vm_soak"]
        );
        assert!(selected("plain_").unwrap().len() > 5);
        assert!(selected("vm_soak there_is_no_such_test").is_err());
    }

    #[test]
    fn filter_selects_an_integration_test_of_another_crate_by_name() {
        assert!(
            selected("policy_cases")
                .unwrap()
                .contains(&"policy_cases".to_owned())
        );
    }

    #[test]
    fn filter_matches_test_names_in_any_crate() {
        // Find a test by its bare name, by its module path, and when a macro generates it.
        for (filter, target) in [
            ("filter_matches_test_names_in_any", "xtask"),
            ("targets::tests::filter_matches_test_names", "xtask"),
            ("audit_drops_cleartext_on_egress", "kernel_programs"),
            // This test is in a submodule of `docker_driver.rs`.
            ("network_created_on_one_host_works", "docker_driver"),
        ] {
            assert_eq!(selected(filter).unwrap(), [target]);
        }
    }
}
