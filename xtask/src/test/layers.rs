//! Checks the rules for the agent's crates that Cargo does not enforce.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::cargo_metadata::{self, Dependency, Package};
use crate::command;
use crate::workspace::{self, source_files};

/// The largest permitted number of lines in a crate, without its tests.
const MAX_PRODUCT_LINES: usize = 25_000;
/// The largest permitted number of inherent methods of a type.
const MAX_METHODS: usize = 100;
/// The folders in `overlay-agent`, in the rows of the diagram in `architecture.md`.
const LAYERS: [&[&str]; 6] = [
    &["integrations"],
    &["daemon", "tools"],
    &["cluster", "host"],
    &["support"],
    &["protocols"],
    &["core"],
];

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

/// `Problem` is part of the offered API, so the compiler cannot hide its fields.
#[test]
fn problems_get_their_severity_only_from_the_table() {
    let root = workspace::root_in_tests().join("overlay-agent");
    let mut checked = 0;
    for (path, text) in product_sources(&root) {
        checked += text.matches("Problem::of(").count();
        if path.ends_with("api/src/status.rs") {
            continue;
        }
        let sets_severity = |line: &&str| {
            let line = line.trim();
            (line == "severity," && !text.contains("ConflictSeverity"))
                || [
                    "severity: Severity::",
                    ".severity = ",
                    "Problem::from_error(",
                ]
                .iter()
                .any(|it| line.contains(it))
        };
        let line = text.lines().find(sets_severity);
        assert_eq!(line, None, "use `Problem::of` in {}", path.display());
    }
    assert!(checked > 0);
}

/// `Problem::of` does not know the deployment, so it would ignore these variants of a row.
#[test]
fn problems_with_variants_for_an_orchestrator_are_reported_as_findings() {
    let root = workspace::root_in_tests().join("overlay-agent");
    let table = root.join("core/primitives/src/diagnostic/problem_code.rs");
    let table = fs::read_to_string(table).unwrap();
    let (mut code, mut calls) = ("", BTreeSet::new());
    for line in table.lines() {
        if let Some((constant, _)) = line.split_once(" = \"") {
            code = constant.trim();
        } else if line.contains("in_swarm:") || line.contains("in_kubernetes:") {
            calls.insert(format!("Problem::of(ProblemCode::{code},"));
        }
    }
    assert!(!calls.is_empty());
    for (path, text) in product_sources(&root) {
        let text = String::from_iter(text.split_whitespace());
        let call = calls.iter().find(|it| text.contains(*it));
        assert_eq!(call, None, "use `Finding::new` in {}", path.display());
    }
}

#[test]
fn cli_links_no_cluster_protocol() {
    let packages = packages();
    let linked = linked_by(&packages, "overlay-cli");
    assert!(linked.contains("overlay-primitives"), "{linked:?}");
    for name in linked {
        assert!(!packages[name].is_in("overlay-agent/cluster"), "{name}");
    }
}

#[test]
fn each_integration_has_one_user() {
    let packages = packages();
    for (integration, user) in [
        ("overlay-docker", "overlay-agent"),
        ("overlay-etcd", "overlay-managers"),
        ("overlay-kubernetes", "overlay-agent"),
    ] {
        let uses = |it: &&Package| it.normal_dependencies().any(|it| it.name == integration);
        let users = packages.values().filter(uses).map(|it| &it.name);
        assert_eq!(Vec::from_iter(users), [user]);
    }
}

#[test]
fn crates_link_only_their_own_folder_and_lower_layers() {
    let packages = packages();
    let place = |package: &Package| {
        let folders = LAYERS.iter().enumerate();
        let mut folders = folders.flat_map(|(row, it)| it.iter().map(move |it| (row, *it)));
        folders.find(|(_, it)| package.is_in(&format!("overlay-agent/{it}")))
    };
    let binaries = packages.values().filter(|it| place(it).is_none());
    let binaries = Vec::from_iter(binaries.map(|it| &it.name));
    assert_eq!(binaries, ["overlay-agent", "overlay-cni"]);
    for (name, package) in &packages {
        let Some(own) = place(package) else { continue };
        for linked in linked_by(&packages, name) {
            let is_allowed = place(&packages[linked]).is_some_and(|it| it == own || it.0 > own.0);
            assert!(is_allowed, "{name} links {linked}");
        }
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

/// Returns the first segment of the path at the start of `text`, or of each path in a `{…}` group.
fn first_segments(text: &str) -> Vec<&str> {
    let mut starts = vec![text];
    let mut depth = 0;
    for (at, byte) in text.bytes().enumerate() {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        match (depth, byte) {
            (..=0, _) => break,
            (1, b'{' | b',') => starts.push(text[at + 1..].trim_start()),
            _ => {}
        }
    }
    let is_separator = |it: char| !it.is_alphanumeric() && it != '_';
    let names = starts
        .into_iter()
        .filter_map(|it| it.split(is_separator).next());
    names.filter(|it| !it.is_empty()).collect()
}

/// Returns the imports between the top-level modules in `directory`, as pairs of the importing and
/// the imported module.
fn module_imports(directory: &Path) -> BTreeSet<(String, String)> {
    let mut imports = BTreeSet::new();
    for (path, text) in product_sources(directory) {
        let file = path.strip_prefix(directory).unwrap().to_str().unwrap();
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod");
        let (top, roots) = match module.split_once('/') {
            Some((top, _)) => (top, &["crate::"][..]),
            None => (module, &["crate::", "super::"][..]),
        };
        let code = text.lines().filter(|it| !it.trim_start().starts_with("//"));
        let code = String::from_iter(code);
        let paths = roots.iter().flat_map(|root| code.split(*root).skip(1));
        let others = paths.flat_map(first_segments).filter(|it| *it != top);
        imports.extend(others.map(|it| (top.to_owned(), it.to_owned())));
    }
    imports
}

#[test]
fn first_segments_skip_nested_groups() {
    assert_eq!(first_segments("a_b::{c, d}; e, f"), ["a_b"]);
    assert_eq!(first_segments("{a::{b, c}, d,}; {e}"), ["a", "d"]);
}

#[test]
fn top_level_modules_have_no_import_cycle() {
    for name in [
        "overlay-agent/core/cluster",
        "overlay-agent/daemon/handlers",
        "xtask",
    ] {
        let mut imports = module_imports(&workspace::root_in_tests().join(name).join("src"));
        assert!(!imports.is_empty(), "found no imports in {name}");
        // A module that imports nothing is in no cycle. Remove such modules until none is left.
        while !imports.is_empty() {
            let importers = BTreeSet::from_iter(imports.iter().map(|it| it.0.clone()));
            let count = imports.len();
            imports.retain(|(_, imported)| importers.contains(imported));
            assert!(
                imports.len() < count,
                "{name} has a cycle among {imports:?}"
            );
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

/// Returns the names of all packages that `name` links, including external ones.
fn dependency_tree(name: &str) -> BTreeSet<String> {
    let mut cargo = command::cargo();
    cargo.current_dir(workspace::root_in_tests());
    cargo.args([
        "tree",
        "--offline",
        "--edges=normal",
        "--prefix=none",
        "-p",
        name,
    ]);
    let tree = command::capture(&mut cargo).unwrap();
    let names = tree.lines().filter_map(|it| it.split(' ').next());
    names.map(str::to_owned).collect()
}

#[test]
fn kernel_and_storage_link_neither_raft_nor_dns_nor_the_node() {
    for name in ["overlay-kernel", "overlay-storage"] {
        let tree = dependency_tree(name);
        assert!(tree.contains("serde"), "{tree:?}");
        for other in ["openraft", "hickory-proto", "overlay-node"] {
            assert!(!tree.contains(other), "{name} links {other}");
        }
    }
}

#[test]
fn no_type_has_too_many_methods() {
    let mut counts = BTreeMap::<(String, String), usize>::new();
    for package in packages().values() {
        for (_, text) in product_sources(&package.manifest_path.with_file_name("src")) {
            let mut owner = None;
            for line in text.lines() {
                if line.starts_with("impl") && !line.contains(" for ") {
                    let header = line.trim_end_matches(" {");
                    let name = header.split_once("> ").map_or(&header[4..], |it| it.1);
                    owner = name.trim().split('<').next();
                } else if line == "}" {
                    owner = None;
                } else if let Some(owner) = owner
                    && let Some(item) = line.strip_prefix("    ")
                    && !item.starts_with([' ', '/'])
                    && item.contains("fn ")
                {
                    *counts
                        .entry((package.name.clone(), owner.into()))
                        .or_default() += 1;
                }
            }
        }
    }
    assert!(counts[&("overlay-node".into(), "NodeMachine".into())] > 10);
    counts.retain(|_, count| *count > MAX_METHODS);
    assert_eq!(counts, BTreeMap::new());
}

#[test]
fn general_crates_define_nothing_for_one_orchestrator() {
    // These constants and functions name stored labels, or objects that Docker creates on the host.
    const ALLOWED: [&str; 6] = [
        "DOCKER_MARK",
        "DOCKER_USER",
        "SWARM_GOSSIP_PORT",
        "SWARM_LABEL",
        "SWARM_SERVICE_LABEL",
        "without_swarm_sockets",
    ];
    let is_general = |it: &&Package| {
        let directories = ["core", "daemon/handlers", "daemon/node-runtime"];
        directories
            .iter()
            .any(|name| it.is_in(&format!("overlay-agent/{name}")))
    };
    let mut found = Vec::new();
    for package in packages().values().filter(is_general) {
        for (path, text) in product_sources(&package.manifest_path.with_file_name("src")) {
            // Problem codes are released names.
            if path.ends_with("problem_code.rs") {
                continue;
            }
            let code = text.lines().filter(|it| !it.trim_start().starts_with("//"));
            let words = Vec::from_iter(code.flat_map(|it| it.split([' ', '(', '<', ':', ';'])));
            for pair in words.windows(2) {
                let keywords = ["const", "enum", "fn", "mod", "struct", "trait", "type"];
                let name = pair[1].to_lowercase();
                if keywords.contains(&pair[0])
                    && ["docker", "kube", "swarm"]
                        .iter()
                        .any(|it| name.contains(it))
                    && !ALLOWED.contains(&pair[1])
                {
                    found.push(format!("{} in {}", pair[1], path.display()));
                }
            }
        }
    }
    assert_eq!(found, [""; 0]);
}

#[test]
fn architecture_page_describes_each_crate() {
    let page = workspace::root_in_tests().join("docs/development/architecture.md");
    let page = fs::read_to_string(page).unwrap();
    for package in packages().values() {
        let directory = package.manifest_path.parent().unwrap().to_str().unwrap();
        let name = match package.name.as_str() {
            name @ "overlay-agent" => name,
            _ => directory.rsplit_once("/overlay-agent/").unwrap().1,
        };
        let row = format!("\n| `{name}` |");
        assert!(page.contains(&row), "no row for {}", package.name);
    }
}

#[test]
fn guide_for_new_features_names_existing_paths() {
    let root = workspace::root_in_tests();
    let page = workspace::read_doc("development/add.md");
    let quoted = page.split('`').skip(1).step_by(2);
    let paths = Vec::from_iter(quoted.filter(|it| it.contains("/src") || it.starts_with("tests/")));
    assert!(paths.len() > 30, "{paths:?}");
    for path in paths {
        let (start, rest) = path.split_once('{').unwrap_or((path, "}"));
        let (choices, end) = rest.split_once('}').unwrap();
        for choice in choices.split(',') {
            let path = format!("{start}{choice}{end}");
            // A name in capitals is a placeholder.
            let path = path.split(char::is_uppercase).next().unwrap();
            let exists = ["", "overlay-agent"].map(|it| root.join(it).join(path).exists());
            assert!(exists.contains(&true), "{path} does not exist");
        }
    }
}

/// Outside programs can build and match the other types exhaustively, so those can never grow.
#[test]
fn new_api_types_are_non_exhaustive() {
    const RELEASED_EXHAUSTIVE_TYPES: usize = 183;
    let mut count = 0;
    for (_, text) in
        product_sources(&workspace::root_in_tests().join("overlay-agent/protocols/api/src"))
    {
        for item in text.split("\n\n") {
            let is_type = item.contains("pub struct ") || item.contains("pub enum ");
            count += usize::from(is_type && !item.contains("#[non_exhaustive]"));
        }
    }
    assert_eq!(count, RELEASED_EXHAUSTIVE_TYPES);
}
