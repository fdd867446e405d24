//! Checks the rules for the agent's crates that Cargo does not enforce.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::cargo_metadata::{self, Dependency, Package};
use crate::command;
use crate::workspace::{self, source_files};

/// The largest permitted number of lines in a crate, without its tests.
const MAX_PRODUCT_LINES: usize = 25_000;

impl Package {
    fn is_in(&self, directory: &str) -> bool {
        let root = workspace::root_in_tests().canonicalize().unwrap();
        self.manifest_path.starts_with(root.join(directory))
    }

    fn normal_dependencies(&self) -> impl Iterator<Item = &Dependency> {
        self.dependencies.iter().filter(|it| it.kind.is_none())
    }
}

/// Returns the packages in `overlay-agent`, by name.
fn packages() -> BTreeMap<String, Package> {
    let root = workspace::root_in_tests();
    let all = cargo_metadata::packages(command::cargo(), &root, &["--no-deps"]).unwrap();
    let own = all.into_iter().filter(|it| it.is_in("overlay-agent"));
    own.map(|it| (it.name.clone(), it)).collect()
}

/// Returns the packages that `name` links, directly or indirectly.
fn linked_by<'a>(packages: &'a BTreeMap<String, Package>, name: &str) -> BTreeSet<&'a str> {
    let (mut linked, mut pending) = (BTreeSet::new(), vec![&packages[name]]);
    while let Some(package) = pending.pop() {
        let direct = package
            .normal_dependencies()
            .filter_map(|it| packages.get(&it.name));
        pending.extend(direct.filter(|it| linked.insert(it.name.as_str())));
    }
    linked
}

/// Returns the source of each file in `directory`, without the test code.
fn product_sources(directory: &Path) -> impl Iterator<Item = (PathBuf, String)> {
    let is_test = move |path: &Path| {
        let mut names = path.strip_prefix(directory).unwrap().iter();
        names.any(|it| {
            ["tests", "testing"]
                .iter()
                .any(|word| it.to_string_lossy().contains(word))
        })
    };
    let files = source_files(directory)
        .into_iter()
        .filter(move |it| !is_test(it));
    files.map(|path| {
        let mut text = fs::read_to_string(&path).unwrap();
        text.truncate(text.find("#[cfg(test)]\nmod tests {").unwrap_or(text.len()));
        (path, text)
    })
}

#[test]
fn crates_stay_small() {
    for package in packages().values() {
        let sources = package.manifest_path.with_file_name("src");
        let lines: usize = product_sources(&sources)
            .map(|(_, it)| it.lines().count())
            .sum();
        let name = &package.name;
        assert!(
            (1..=MAX_PRODUCT_LINES).contains(&lines),
            "{name} has {lines} lines"
        );
    }
}

#[test]
fn cli_links_no_part_of_the_daemon() {
    let packages = packages();
    let linked = linked_by(&packages, "overlay-cli");
    assert!(linked.contains("overlay-primitives"), "{linked:?}");
    for part in ["api-server", "daemon", "managers", "runtime", "transport"] {
        assert!(!linked.contains(&*format!("overlay-{part}")), "{part}");
    }
}

#[test]
fn each_integration_has_one_user() {
    let packages = packages();
    for (integration, user) in [
        ("overlay-docker", "overlay-agent"),
        ("overlay-etcd", "overlay-agent"),
        ("overlay-kubernetes", "overlay-agent"),
    ] {
        let uses = |it: &&Package| it.normal_dependencies().any(|it| it.name == integration);
        let users = packages.values().filter(uses).map(|it| &it.name);
        assert_eq!(Vec::from_iter(users), [user]);
    }
}

#[test]
fn core_crates_link_only_core_crates() {
    let packages = packages();
    let is_core = |name: &str| packages[name].is_in("overlay-agent/core");
    assert!(is_core("overlay-node"));
    for name in packages.keys().filter(|it| is_core(it)) {
        let linked = linked_by(&packages, name);
        assert!(linked.iter().all(|it| is_core(it)), "{name}: {linked:?}");
    }
}

#[test]
fn product_build_contains_no_test_fixtures() {
    for package in packages().values() {
        for Dependency { name, features, .. } in package.normal_dependencies() {
            let has_fixtures = features.iter().any(|it| it == "testing");
            assert!(!has_fixtures, "{} enables {name}/testing", package.name);
        }
    }
}

#[test]
fn log_and_rows_name_no_feature() {
    let cluster = workspace::root_in_tests().join("overlay-agent/core/cluster/src");
    for directory in ["log", "rows"].map(|it| cluster.join(it)) {
        for (path, text) in product_sources(&directory) {
            let code = text.lines().filter(|it| !it.trim_start().starts_with("//"));
            let words = code.flat_map(|it| it.split([' ', '{', '(', '<', '&']));
            for word in words.map(|it| it.trim_start_matches("crate::")) {
                let features = ["key::", "network::", "replicated::"];
                let is_feature = features.iter().any(|it| word.starts_with(it));
                assert!(!is_feature, "{} uses {word}", path.display());
            }
        }
    }
}
