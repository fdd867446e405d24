//! Checks that the modules of the agent and of xtask form layers, without import cycles. Test code
//! may import anything.

mod imports;

use std::collections::{BTreeMap, BTreeSet};

use self::imports::Imports;

/// The modules of `overlay-core` that `cluster::log` and `cluster::rows` may import. The list must
/// not include feature modules, such as `endpoint` or `service`.
const BASE_MODULES: [&str; 7] = [
    "address",
    "cluster",
    "diagnostic",
    "secret",
    "shared_map",
    "text",
    "time",
];

/// Maps each submodule of one module to the sibling modules that it imports.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Reads the crate whose sources are in `directory`, relative to the workspace.
fn read_crate(directory: &str) -> Imports {
    let workspace = crate::workspace::root_in_tests();
    Imports::read(&workspace.join(directory))
}

/// Returns the direct submodule of `parent` that contains `path`, if there is one.
fn child_of<'a>(parent: &[&str], path: &'a [String]) -> Option<&'a str> {
    let (prefix, rest) = path.split_at_checked(parent.len())?;
    rest.first()
        .filter(|_| prefix == parent)
        .map(String::as_str)
}

/// Builds the import graph of the submodules of `parent`. An item that `parent` re-exports is
/// attributed to the submodule that defines it.
fn graph<'a>(imports: &'a Imports, parent: &[&str]) -> Graph<'a> {
    let reexports: BTreeMap<&str, &str> = imports
        .paths
        .iter()
        .filter(|(module, _)| module == parent)
        .filter_map(|(_, path)| Some((path.last()?.as_str(), child_of(parent, path)?)))
        .collect();
    let submodules = imports
        .modules
        .iter()
        .filter_map(|module| child_of(parent, module));
    let mut graph: Graph<'_> = submodules.map(|name| (name, BTreeSet::new())).collect();
    for (module, path) in &imports.paths {
        let (Some(from), Some(name)) = (child_of(parent, module), child_of(parent, path)) else {
            continue;
        };
        let to = match reexports.get(name) {
            Some(origin) if !graph.contains_key(name) => origin,
            _ => name,
        };
        if to != from && graph.contains_key(to) {
            graph.entry(from).or_default().insert(to);
        }
    }
    graph
}

/// Returns one cycle of the graph, written as `a -> b -> a`.
fn find_cycle(mut graph: Graph<'_>) -> Option<String> {
    // Repeatedly remove modules that import no remaining module, because they cannot be part of a
    // cycle.
    while let Some((&leaf, _)) = graph.iter().find(|(_, imported)| imported.is_empty()) {
        graph.remove(leaf);
        for imported in graph.values_mut() {
            imported.remove(leaf);
        }
    }
    // Each remaining module imports another one, so any walk ends in a cycle.
    let mut walk = vec![*graph.keys().next()?];
    loop {
        let next = *graph[walk.last()?].first()?;
        let start = walk.iter().position(|module| *module == next);
        walk.push(next);
        if let Some(start) = start {
            return Some(walk[start..].join(" -> "));
        }
    }
}

#[track_caller]
fn assert_acyclic(directory: &str, parent: &[&str]) {
    let imports = read_crate(directory);
    let graph = graph(&imports, parent);
    let location = format!("{directory}/{}", parent.join("/"));
    assert!(
        graph.values().any(|imported| !imported.is_empty()),
        "found no imports in {location}"
    );
    if let Some(cycle) = find_cycle(graph) {
        panic!("the modules in {location} import each other: {cycle}");
    }
}

#[test]
fn core_modules_have_no_import_cycle() {
    assert_acyclic("overlay-agent/core/src", &[]);
}

#[test]
fn cluster_modules_have_no_import_cycle() {
    assert_acyclic("overlay-agent/core/src", &["cluster"]);
}

#[test]
fn daemon_modules_have_no_import_cycle() {
    assert_acyclic("overlay-agent/src", &["daemon"]);
}

#[test]
fn agent_modules_have_no_import_cycle() {
    assert_acyclic("overlay-agent/src", &[]);
}

#[test]
fn xtask_modules_have_no_import_cycle() {
    assert_acyclic("xtask/src", &[]);
}

#[test]
fn cluster_log_and_rows_modules_import_no_feature_module() {
    let imports = read_crate("overlay-agent/core/src");
    for (module, path) in &imports.paths {
        if matches!(child_of(&["cluster"], module), Some("log" | "rows")) {
            assert!(
                child_of(&[], path).is_some_and(|top| BASE_MODULES.contains(&top)),
                "{} imports {}, but may import only {BASE_MODULES:?}",
                module.join("::"),
                path.join("::"),
            );
        }
    }
}

fn cycle_in(source: &str) -> Option<String> {
    find_cycle(graph(&Imports::parse(source), &[]))
}

#[test]
fn cycle_is_detected_through_every_form_of_import() {
    let source = "
        pub use d::Reexported;
        mod a { use crate::{b::{self, B as _}, leaf::*}; }
        mod b { mod inner { use super::super::c::C; } }
        mod c { fn f<'a>(_: &'a str) -> char { crate::d::f('\"') } }
        mod d { use super::e; }
        mod e { use crate::f::F; }
        mod f { use crate::Reexported; }
        mod leaf {}
    ";
    assert_eq!(cycle_in(source).as_deref(), Some("d -> e -> f -> d"));
    let source = source.replace("crate::Reexported", "crate::a::A");
    assert_eq!(
        cycle_in(&source).as_deref(),
        Some("a -> b -> c -> d -> e -> f -> a")
    );
}

#[test]
fn comments_strings_and_test_code_are_not_imports() {
    let source = r##"
        mod a { use crate::b::B; }
        mod b {
            /// Used by [`crate::a::A`].
            const TEXT: [&str; 2] = ["\" crate::a::A", r#"" crate::a::A"#]; /* crate::a::A */
            #[cfg(test)]
            use crate::a::A;
            #[cfg(test)]
            mod tests { fn f() {} use crate::a::A; }
        }
    "##;
    assert_eq!(cycle_in(source), None);
}
