//! The list of targets, which the fuzz program has, too.

#[macro_use]
#[path = "../../../tests/fuzz/src/targets.rs"]
mod targets;

use anyhow::{Result, bail};

/// One fuzz target.
#[derive(Debug)]
pub struct Target {
    pub name: &'static str,
    /// Where its seeds are, and what once broke it, in `tests/fuzz`.
    pub folder: &'static str,
    /// The package and the test that replay both.
    pub package: &'static str,
    /// Length of the longest input, in bytes.
    pub longest: usize,
}

macro_rules! list {
    ($($folder:ident($package:literal) {
        $($name:ident = $body:path, $longest:literal;)+
    })+) => {
        const ALL: &[Target] = &[$($(Target {
            name: stringify!($name),
            folder: stringify!($folder),
            package: $package,
            longest: $longest,
        },)+)+];
    };
}
each_target!(list);

/// The target of this name, else those that have it in theirs; all without one.
pub fn select(name: Option<&str>) -> Result<Vec<&'static Target>> {
    let Some(name) = name else {
        return Ok(ALL.iter().collect());
    };
    if let Some(target) = ALL.iter().find(|target| target.name == name) {
        return Ok(vec![target]);
    }
    let found: Vec<_> = ALL
        .iter()
        .filter(|target| target.name.contains(name))
        .collect();
    if found.is_empty() {
        let names: Vec<_> = ALL.iter().map(|target| target.name).collect();
        bail!(
            "no fuzz target name contains `{name}`; the available targets are:\n  {}",
            names.join("\n  ")
        );
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    fn names(name: Option<&str>) -> Vec<&'static str> {
        let selected = select(name).expect("there are some");
        selected.iter().map(|target| target.name).collect()
    }

    #[test]
    fn a_whole_name_is_one_target_and_a_part_is_all_that_have_it() {
        assert_eq!(names(None).len(), ALL.len());
        assert_eq!(names(Some("certificate")), ["certificate"]);
        assert_eq!(names(Some("certif")), ["certificate", "certificate_body"]);
        let error = select(Some("nothing")).expect_err("no such target");
        assert!(error.to_string().contains("\n  certificate\n"), "{error}");
    }

    #[test]
    fn the_readme_names_every_target_and_no_other() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz");
        let readme = fs::read_to_string(root.join("README.md")).expect("UTF-8");
        let first_cells = readme
            .lines()
            .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next())
            .filter(|cell| cell.starts_with('`'));
        let named = first_cells.flat_map(|cell| cell.split(", "));
        let named: BTreeSet<_> = named.map(|name| name.trim_matches('`')).collect();
        assert_eq!(named, names(None).into_iter().collect());
    }
}
