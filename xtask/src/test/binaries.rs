//! Builds the test binaries and locates them in cargo's output.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::targets::{
    BENCHMARKS_CRATE, TESTS_CRATE, TestTarget, end_to_end_target, has_end_to_end_tests, packages,
};
use crate::build::QUICK_PROFILE;
use crate::command;
use crate::workspace::{self, Workspace};

/// A compiled test binary, or one module of the end-to-end test binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestBinary {
    /// The name shown to the user. Its prefix also determines where the tests run: see
    /// [`super::environments`].
    pub name: String,
    /// For a module, the prefix of its test names, such as `plain_tcp::`. `None` for a whole
    /// binary.
    pub prefix: Option<String>,
    /// The path of the test executable.
    pub path: PathBuf,
    /// The crate's directory, which is the working directory that cargo would use for the tests.
    pub directory: PathBuf,
    /// Whether the tests run on a single thread, because concurrent test clusters would compete for
    /// CPUs.
    pub serial: bool,
}

impl TestBinary {
    /// Whether `filter` selects all tests of this binary: by a part of its name in the `tests`
    /// crate, and by the whole name of an integration test in other crates.
    pub fn is_named_by(&self, filter: &str) -> bool {
        let name = self.name.replace('-', "_");
        match self.prefix.is_some() || self.directory.ends_with("tests") {
            true => name.contains(filter),
            false => name.split_once(' ').is_some_and(|(_, it)| it == filter),
        }
    }
}

/// Builds all targets of the workspace in one cargo invocation, which maximizes parallelism.
/// Returns the test binaries for `targets`.
pub fn build_all(workspace: &Workspace, targets: &[TestTarget]) -> Result<Vec<TestBinary>> {
    let built = build(workspace, &["build", "--workspace", "--all-targets"])?;
    find_binaries(targets, &built)
}

/// Builds the agent and all tests without optimization, on top of the demo's build. Returns the test
/// binaries for `targets`.
pub fn build_quick(workspace: &Workspace, targets: &[TestTarget]) -> Result<Vec<TestBinary>> {
    let mut arguments = vec!["build", "--profile", QUICK_PROFILE, "--workspace"];
    arguments.extend(["--exclude", BENCHMARKS_CRATE]);
    arguments.extend(["--tests", "--bin=overlay", "--bin=overlay-agent"]);
    find_binaries(targets, &build(workspace, &arguments)?)
}

/// Builds only the test binaries for `targets`, and the agent if any of them are end-to-end tests.
pub fn build_selected(workspace: &Workspace, targets: &[TestTarget]) -> Result<Vec<TestBinary>> {
    let (end_to_end, others): (Vec<&TestTarget>, Vec<&TestTarget>) = targets
        .iter()
        .partition(|target| has_end_to_end_tests(&target.package) && !target.unit);
    // Cargo resolves features for each `--package` separately, which would rebuild the large I/O
    // libraries for each crate. The other crates have few dependencies and many dependents.
    let (with_io, others): (Vec<&TestTarget>, Vec<&TestTarget>) = others
        .into_iter()
        .partition(|target| uses_io_libraries(target));
    let mut built = BuiltBinaries::new();
    if !others.is_empty() {
        let mut arguments = vec!["test", "--no-run"];
        arguments.extend(packages(others).into_iter().flat_map(package_args));
        built.append(&mut build(workspace, &arguments)?);
    }
    if !with_io.is_empty() {
        let mut arguments = vec!["test", "--no-run", "--workspace"];
        if with_io.iter().any(|target| target.unit) {
            arguments.push("--lib");
        }
        let programs = with_io.into_iter().filter(|target| !target.unit);
        arguments.extend(programs.flat_map(|target| ["--test", cargo_target_name(target)]));
        built.append(&mut build(workspace, &arguments)?);
    }
    if !end_to_end.is_empty() {
        // With a single invocation, cargo can link the agent while it compiles the tests.
        // `--workspace` resolves the same features as `build_all`, so both share their artifacts.
        let mut arguments = vec!["build", "--workspace", "--bins"];
        let programs: BTreeSet<&str> = end_to_end.into_iter().map(cargo_target_name).collect();
        arguments.extend(programs.into_iter().flat_map(|name| ["--test", name]));
        built.append(&mut build(workspace, &arguments)?);
    }
    find_binaries(targets, &built)
}

/// Whether `target` is the library of the `tests` crate, or of an agent crate that performs I/O, or
/// a test of the parsers or orchestrators, which links most of those crates.
fn uses_io_libraries(target: &TestTarget) -> bool {
    let is_in = |directory: &str| target.source.ancestors().any(|it| it.ends_with(directory));
    let is_library_with_io = target.source.ends_with("src/lib.rs")
        && (has_end_to_end_tests(&target.package)
            || is_in("tests/testbed")
            || (is_in("overlay-agent") && !workspace::is_sans_io(&target.source)));
    is_library_with_io || is_in("tests/parsers") || is_in("tests/orchestrators")
}

/// Returns the name of the cargo target that contains the tests of `target`.
fn cargo_target_name(target: &TestTarget) -> &str {
    let shared = end_to_end_target(&target.package).filter(|_| target.module.is_some());
    shared.unwrap_or(&target.name)
}

fn package_args(name: &str) -> [&str; 2] {
    ["--package", name]
}

/// Maps the root source file of each cargo target to its test executable.
type BuiltBinaries = BTreeMap<PathBuf, PathBuf>;

fn build(workspace: &Workspace, arguments: &[&str]) -> Result<BuiltBinaries> {
    let mut cargo = command::cargo();
    cargo
        .current_dir(&workspace.root)
        .args(arguments)
        .arg("--message-format=json-render-diagnostics")
        .stdin(Stdio::null())
        .stderr(Stdio::inherit());
    if arguments.contains(&QUICK_PROFILE) {
        cargo.arg(format!("--features={TESTS_CRATE}/kernel"));
    } else if !arguments.contains(&"--package") {
        cargo.arg("--features=kernel");
    }
    let output = cargo
        .output()
        .context("failed to start cargo to build the tests")?;
    ensure!(
        output.status.success(),
        "`{}` failed ({})",
        command::display(&cargo),
        output.status
    );
    parse_cargo_messages(&String::from_utf8_lossy(&output.stdout))
}

fn parse_cargo_messages(messages: &str) -> Result<BuiltBinaries> {
    #[derive(serde::Deserialize)]
    struct Message {
        reason: String,
        executable: Option<PathBuf>,
        target: Option<CargoTarget>,
        profile: Option<Profile>,
    }
    #[derive(serde::Deserialize)]
    struct CargoTarget {
        src_path: PathBuf,
    }
    #[derive(serde::Deserialize)]
    struct Profile {
        test: bool,
    }
    let mut built = BuiltBinaries::new();
    for line in messages.lines().filter(|line| line.starts_with('{')) {
        let message: Message = serde_json::from_str(line)
            .with_context(|| format!("failed to parse the message `{line}` from cargo"))?;
        if message.reason != "compiler-artifact" || !message.profile.is_some_and(|p| p.test) {
            continue;
        }
        if let (Some(program), Some(target)) = (message.executable, message.target) {
            built.insert(target.src_path, program);
        }
    }
    Ok(built)
}

fn find_binaries(targets: &[TestTarget], built: &BuiltBinaries) -> Result<Vec<TestBinary>> {
    let find = |target: &TestTarget| {
        let TestTarget {
            package,
            name,
            unit,
            source,
            module,
        } = target;
        let path = built.get(source).with_context(|| {
            format!("cargo did not build a test binary for {}", source.display())
        })?;
        // The source is `src/lib.rs`, `tests/NAME.rs` or `tests/NAME/main.rs`, so its depth in the
        // crate varies.
        let crate_directory = source
            .ancestors()
            .find(|dir| dir.join("Cargo.toml").exists());
        Ok(TestBinary {
            name: match (unit, has_end_to_end_tests(package)) {
                (true, _) => format!("{package} (units)"),
                (false, true) => name.clone(),
                (false, false) => format!("{package} {name}"),
            },
            prefix: module.as_ref().map(|_| format!("{name}::")),
            path: path.clone(),
            directory: crate_directory.unwrap_or(Path::new("/")).to_owned(),
            serial: has_end_to_end_tests(package) && !unit,
        })
    };
    targets.iter().map(find).collect()
}

/// Returns the command that runs the doctests of `package`. Doctests have no binary, so only cargo
/// can run them.
pub fn doctest_command(workspace: &Workspace, package: &str) -> Command {
    let mut cargo = command::cargo();
    cargo
        .current_dir(&workspace.root)
        .args(["test", "--doc", "--package", package]);
    cargo
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGES: &str = r#"{"reason":"compiler-artifact","target":{"name":"overlay","src_path":"/w/agent/src/main.rs"},"profile":{"test":false},"executable":"/t/overlay"}
{"reason":"compiler-artifact","target":{"name":"plain_tcp","src_path":"/w/tests/tests/plain_tcp.rs"},"profile":{"test":true},"executable":"/t/plain_tcp-1"}
{"reason":"build-script-executed","package_id":"x"}
{"reason":"compiler-artifact","target":{"name":"agent","src_path":"/w/agent/src/lib.rs"},"profile":{"test":true},"executable":"/t/agent-2"}
{"reason":"build-finished","success":true}
"#;

    fn target(package: &str, name: &str, unit: bool, source: &str) -> TestTarget {
        TestTarget {
            package: package.to_owned(),
            name: name.to_owned(),
            unit,
            source: source.into(),
            module: None,
        }
    }

    #[test]
    fn test_binaries_are_found_by_source_path() {
        let targets = [
            target("agent", "agent", true, "/w/agent/src/lib.rs"),
            target(
                TESTS_CRATE,
                "plain_tcp",
                false,
                "/w/tests/tests/plain_tcp.rs",
            ),
        ];
        let binaries = find_binaries(&targets, &parse_cargo_messages(MESSAGES).expect("parses"))
            .expect("all built");
        let found: Vec<_> = binaries
            .iter()
            .map(|binary| (binary.name.as_str(), binary.path.to_str()))
            .collect();
        assert_eq!(
            found,
            [
                ("agent (units)", Some("/t/agent-2")),
                ("plain_tcp", Some("/t/plain_tcp-1"))
            ]
        );
    }

    #[test]
    fn missing_test_binary_error_names_the_cargo_target_source() {
        let program = target("agent", "overlay", true, "/w/agent/src/main.rs");
        let error = find_binaries(&[program], &parse_cargo_messages(MESSAGES).expect("parses"))
            .expect_err("no tests");
        assert!(
            error.to_string().contains("/w/agent/src/main.rs"),
            "{error}"
        );
    }
}
