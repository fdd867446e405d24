//! Stores an [`InterfaceRecord`] for each endpoint in a container. The records describe kernel state,
//! so they are in the run directory, and are not synced to disk.

use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
};

use overlay_dataplane::workload::{InterfaceRecord, WithheldRoutes};
use serde::{Serialize, de::DeserializeOwned};

use super::{StateError, atomic_file, private_file};

const DIRECTORY: &str = "interfaces";
const SUFFIX: &str = ".json";
pub(crate) const WITHHELD_ROUTES: &str = "withheld-routes";

/// The directory of the records, which are named after the endpoints' host-side devices.
#[derive(Debug, Clone)]
pub struct InterfaceRecords {
    directory: PathBuf,
}

impl InterfaceRecords {
    pub fn new(run_dir: &Path) -> Self {
        Self {
            directory: run_dir.join(DIRECTORY),
        }
    }

    /// Returns `None` if the record is missing or damaged. The agent then adopts the interface as it
    /// is, like that of an earlier release.
    pub fn read(&self, device: &str) -> Result<Option<InterfaceRecord>, StateError> {
        read(&self.path(device))
    }

    pub fn write(&self, device: &str, record: &InterfaceRecord) -> Result<(), StateError> {
        self.replace(&self.path(device), record)
    }

    pub fn read_withheld_routes(&self) -> Result<Vec<WithheldRoutes>, StateError> {
        Ok(read(&self.directory.join(WITHHELD_ROUTES))?.unwrap_or_default())
    }

    /// Replaces the list of withheld routes, which outlasts [`Self::clear`].
    pub fn write_withheld_routes(&self, routes: &[WithheldRoutes]) -> Result<(), StateError> {
        let path = self.directory.join(WITHHELD_ROUTES);
        match routes.is_empty() {
            true => atomic_file::remove(&path),
            false => self.replace(&path, &routes),
        }
    }

    /// Replaces a file atomically.
    fn replace(&self, path: &Path, value: &impl Serialize) -> Result<(), StateError> {
        let bytes = serde_json::to_vec(value)
            .map_err(|error| StateError::content(path, error, "report this as a bug"))?;
        atomic_file::create_directory(&self.directory)?;
        let new = path.with_extension("new");
        atomic_file::remove(&new)?;
        private_file::create(&new)
            .and_then(|mut file| file.write_all(&bytes))
            .and_then(|()| fs::rename(&new, path))
            .map_err(StateError::io("write", path))
    }

    pub fn remove(&self, device: &str) -> Result<(), StateError> {
        atomic_file::remove(&self.path(device))
    }

    /// Returns the names of the devices that have a record.
    pub fn devices(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten();
        let names = entries.filter_map(|it| it.ok()?.file_name().into_string().ok());
        names
            .filter_map(|name| Some(name.strip_suffix(SUFFIX)?.to_owned()))
            .collect()
    }

    /// Removes all records, and the directory if it has no other content.
    pub fn clear(&self) -> Result<(), StateError> {
        for device in self.devices() {
            self.remove(&device)?;
        }
        let _absent_or_not_empty = fs::remove_dir(&self.directory);
        Ok(())
    }

    fn path(&self, device: &str) -> PathBuf {
        self.directory.join(format!("{device}{SUFFIX}"))
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateError> {
    match fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StateError::io("read", path)(error)),
    }
}
