//! The list of fuzz targets, which is shared with the fuzzer binary.

#[macro_use]
#[path = "../../../tests/fuzz/src/targets.rs"]
mod targets;

use anyhow::{Result, bail};

#[derive(Debug)]
pub struct Target {
    pub name: &'static str,
    /// The directory in `tests/fuzz` that holds the target's initial inputs and saved failing
    /// inputs.
    pub folder: &'static str,
    /// The crate whose `random_input` tests replay the target's initial and failing inputs.
    pub package: &'static str,
    /// The maximum input length, in bytes.
    pub max_len: usize,
}

macro_rules! define_targets {
    ($($folder:ident($package:literal) {
        $($name:ident = $function:path, $max_len:literal;)+
    })+) => {
        const ALL: &[Target] = &[$($(Target {
            name: stringify!($name),
            folder: stringify!($folder),
            package: $package,
            max_len: $max_len,
        },)+)+];
    };
}
each_target!(define_targets);

/// Returns the target called `name`, or else all targets whose names contain it. `None` selects
/// every target.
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

    use super::*;

    fn names(name: Option<&str>) -> Vec<&'static str> {
        let selected = select(name).expect("the name matches a target");
        selected.iter().map(|target| target.name).collect()
    }

    #[test]
    fn fuzz_target_filter_selects_the_exact_name_or_all_substring_matches() {
        assert_eq!(names(None).len(), ALL.len());
        assert_eq!(names(Some("certificate")), ["certificate"]);
        assert_eq!(names(Some("certif")), ["certificate", "certificate_body"]);
        let error = select(Some("nothing")).expect_err("no such target");
        assert!(error.to_string().contains("\n  certificate\n"), "{error}");
    }

    #[test]
    fn fuzz_readme_lists_exactly_the_existing_fuzz_targets() {
        let root = crate::workspace::root_in_tests().join("tests/fuzz");
        let readme = fs::read_to_string(root.join("README.md")).expect("UTF-8");
        let first_cells = readme
            .lines()
            .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next())
            .filter(|cell| cell.starts_with('`'));
        let documented = first_cells.flat_map(|cell| cell.split(", "));
        let documented: BTreeSet<_> = documented.map(|name| name.trim_matches('`')).collect();
        assert_eq!(documented, names(None).into_iter().collect());
    }
}
