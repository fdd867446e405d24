//! Stores the values that sysctls had before the agent changed them. The file is used to restore
//! those values, and also serves as the list of changed sysctls.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{StateError, atomic_file};

const FILE_NAME: &str = "sysctls.json";

#[derive(Debug)]
pub struct OriginalSysctls {
    path: PathBuf,
}

/// The JSON layout of `sysctls.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SysctlsFile {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    overwritten: BTreeMap<String, BTreeMap<String, String>>,
    #[serde(flatten)]
    values: BTreeMap<String, String>,
}

impl OriginalSysctls {
    pub fn new(run_dir: &Path) -> Self {
        Self {
            path: run_dir.join(FILE_NAME),
        }
    }

    /// Returns the original value of each changed sysctl, keyed by its path under `/proc/sys`.
    pub fn read(&self) -> Result<BTreeMap<String, String>, StateError> {
        Ok(self.load()?.values)
    }

    /// Returns the original values of the other sysctls that the first write to `name` overwrote,
    /// keyed by path.
    pub fn overwritten(&self, name: &str) -> Result<BTreeMap<String, String>, StateError> {
        Ok(self.load()?.overwritten.remove(name).unwrap_or_default())
    }

    fn load(&self) -> Result<SysctlsFile, StateError> {
        let remedy = "remove the file; clearing the data plane will then not restore the original sysctl \
             values";
        Ok(atomic_file::read_json(&self.path, remedy)?.unwrap_or_default())
    }

    /// Saves the original value of a sysctl, and of the sysctls that writing it overwrites. Does
    /// nothing if `name` already has a saved value.
    pub fn save(
        &self,
        name: &str,
        value: &str,
        overwritten: BTreeMap<String, String>,
    ) -> Result<(), StateError> {
        let mut all = self.load()?;
        if all.values.contains_key(name) {
            return Ok(());
        }
        all.values.insert(name.to_owned(), value.to_owned());
        if !overwritten.is_empty() {
            all.overwritten.insert(name.to_owned(), overwritten);
        }
        self.write(&all)
    }

    pub fn remove(&self, name: &str) -> Result<(), StateError> {
        let mut all = self.load()?;
        all.overwritten.remove(name);
        match all.values.remove(name) {
            Some(_) if all.values.is_empty() => atomic_file::remove(&self.path),
            Some(_) => self.write(&all),
            None => Ok(()),
        }
    }

    fn write(&self, all: &SysctlsFile) -> Result<(), StateError> {
        let text = serde_json::to_vec_pretty(all)
            .map_err(|error| StateError::content(&self.path, error, "report this as a bug"))?;
        atomic_file::replace(&self.path, &text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn first_saved_sysctl_value_is_kept_until_removed() {
        let directory = Directory::new();
        let originals = OriginalSysctls::new(directory.path());
        let overwritten = |value: &str| BTreeMap::from([("net/b".to_owned(), value.to_owned())]);
        originals.save("net/a", "0", overwritten("7")).unwrap();
        originals.save("net/a", "1", overwritten("8")).unwrap();
        assert_eq!(
            originals.read().unwrap(),
            [("net/a".to_owned(), "0".to_owned())].into()
        );
        assert_eq!(originals.overwritten("net/a").unwrap(), overwritten("7"));
        originals.remove("net/a").unwrap();
        assert!(originals.read().unwrap().is_empty());
        assert!(originals.overwritten("net/a").unwrap().is_empty());
        assert!(!originals.path.exists());
    }
}
