//! Checks that the tests which `docs/reference/threat-model.md` cites exist.

use std::{collections::BTreeSet, fs, path::Path};

use crate::workspace::source_files;

pub fn append_sources(directory: &Path, sources: &mut String) {
    sources.extend(
        source_files(directory)
            .iter()
            .map(|it| fs::read_to_string(it).unwrap()),
    );
}

#[test]
fn tests_cited_by_threat_model_exist() {
    let root = crate::workspace::root_in_tests();
    let mut sources = String::new();
    for directory in ["overlay-agent", "tests"] {
        append_sources(&root.join(directory), &mut sources);
    }
    let page = crate::workspace::read_doc("reference/threat-model.md");
    let tables = page.split("\n\n");
    let tables = tables.filter(|it| it.contains("| test |\n"));
    let rows = tables.flat_map(str::lines);
    let last_cells = rows.filter_map(|row| row.rsplit(" | ").next());
    let cited = Vec::from_iter(last_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    assert!(cited.len() > 50, "only {} tests are cited", cited.len());
    // A test is defined either as a function or as an entry of the test macro in `kernel_programs`.
    let defined = BTreeSet::from_iter(sources.lines().filter_map(|line| {
        let text = line.trim_ascii_start();
        let mut prefixes = ["fn ", "async fn ", "pub fn ", "pub(super) fn "].iter();
        let (name, _) = match prefixes.find_map(|it| text.strip_prefix(*it)) {
            Some(function) => function.split_once('(')?,
            None => text.split_once(':')?,
        };
        Some(name)
    }));
    let missing = Vec::from_iter(cited.into_iter().filter(|name| !defined.contains(name)));
    assert!(missing.is_empty(), "these tests do not exist: {missing:?}");
}
