//! Resolves kernel module dependencies from a `modules.dep` file.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};

/// A parsed `modules.dep` file, as written by `depmod`.
#[derive(Debug)]
pub struct ModulesDep<'a> {
    /// Maps a module name to its file and the files of its dependencies. Paths are relative to the
    /// directory of `modules.dep`.
    by_name: BTreeMap<String, (&'a str, Vec<&'a str>)>,
}

impl<'a> ModulesDep<'a> {
    /// Parses lines of the form `file: dependency dependency …`. `depmod` includes transitive
    /// dependencies in each line.
    pub fn parse(text: &'a str) -> Self {
        let by_name = text
            .lines()
            .filter_map(|line| {
                let (file, dependencies) = line.split_once(':')?;
                Some((
                    module_name(file)?,
                    (file, dependencies.split_whitespace().collect()),
                ))
            })
            .collect();
        Self { by_name }
    }

    /// Returns the files of `modules` and of all their dependencies. Modules listed in `builtin`,
    /// the content of `modules.builtin`, are skipped.
    pub fn resolve(&self, modules: &[&str], builtin: &str) -> Result<BTreeSet<&'a str>> {
        let builtin: BTreeSet<String> = builtin.lines().filter_map(module_name).collect();
        let mut files = BTreeSet::new();
        for module in modules {
            if builtin.contains(*module) {
                continue;
            }
            let (file, dependencies) = self
                .by_name
                .get(*module)
                .with_context(|| format!("this kernel has no module `{module}`"))?;
            files.insert(*file);
            files.extend(dependencies);
        }
        Ok(files)
    }
}

/// Converts a path such as `kernel/net/ipv4/esp4.ko.xz` to the module name `esp4`. `-` is
/// normalized to `_`.
fn module_name(file: &str) -> Option<String> {
    let file = file.rsplit('/').next()?;
    let (name, _suffix) = file.split_once(".ko")?;
    Some(name.replace('-', "_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEP: &str = "\
kernel/fs/fuse/virtiofs.ko.xz: kernel/fs/fuse/fuse.ko.xz kernel/drivers/virtio/virtio.ko.xz
kernel/fs/fuse/fuse.ko.xz:
kernel/drivers/virtio/virtio.ko.xz:
kernel/crypto/xts-mode.ko.xz:
";

    #[test]
    fn resolves_module_with_dependencies() {
        let files = ModulesDep::parse(DEP)
            .resolve(&["virtiofs"], "")
            .expect("known");
        assert_eq!(
            files.into_iter().collect::<Vec<_>>(),
            [
                "kernel/drivers/virtio/virtio.ko.xz",
                "kernel/fs/fuse/fuse.ko.xz",
                "kernel/fs/fuse/virtiofs.ko.xz"
            ]
        );
    }

    #[test]
    fn a_built_in_module_needs_no_file() {
        let files = ModulesDep::parse("")
            .resolve(&["virtio_pci"], "kernel/drivers/virtio/virtio_pci.ko\n")
            .expect("built in");
        assert!(files.is_empty());
    }

    #[test]
    fn dash_and_underscore_are_equivalent_in_kernel_module_names() {
        assert!(ModulesDep::parse(DEP).resolve(&["xts_mode"], "").is_ok());
    }

    #[test]
    fn unknown_kernel_module_is_named_in_the_error() {
        let error = ModulesDep::parse(DEP)
            .resolve(&["esp4"], "")
            .expect_err("missing");
        assert!(error.to_string().contains("`esp4`"));
    }
}
