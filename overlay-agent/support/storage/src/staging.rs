//! Replaces several files of one directory in a single atomic step.
//!
//! The new files are written to a subdirectory, starting with one designated file, the *pivot*.
//! Moving the pivot to its place commits the change. After a crash, the other files are therefore
//! obsolete if the pivot is still among them, and current if it is not.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{StateError, atomic_file};

/// The subdirectory that holds the replacements for the pivot and the files beside it.
#[derive(Debug, Clone)]
pub struct Staging {
    pivot: PathBuf,
    directory: PathBuf,
}

impl Staging {
    pub fn new(pivot: PathBuf) -> Self {
        let directory = pivot.with_file_name("staged");
        Self { pivot, directory }
    }

    /// Starts a change that gives the pivot this `content`.
    pub fn begin(&self, content: &[u8]) -> Result<(), StateError> {
        self.finish()?;
        atomic_file::replace(&self.path_for(&self.pivot), content)?;
        atomic_file::sync_parent_dir(&self.directory)
    }

    /// Returns the path at which the caller writes and syncs the replacement for `file`.
    pub fn path_for(&self, file: &Path) -> PathBuf {
        self.directory.join(file.file_name().unwrap_or_default())
    }

    /// Commits the change. After an error, the old files are still current.
    pub fn commit(&self) -> Result<(), StateError> {
        let staged = self.path_for(&self.pivot);
        atomic_file::sync_parent_dir(&staged)?;
        fs::rename(staged, &self.pivot).map_err(StateError::io("replace", &self.pivot))
    }

    /// Completes a committed change, or discards an uncommitted one. An interrupted call can be
    /// repeated.
    pub fn finish(&self) -> Result<(), StateError> {
        let listed = fs::read_dir(&self.directory).and_then(|entries| {
            entries
                .map(|it| Ok(it?.path()))
                .collect::<io::Result<Vec<_>>>()
        });
        let files = match listed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            listed => listed.map_err(StateError::io("list", &self.directory))?,
        };
        let pivot = self.path_for(&self.pivot);
        let sync = || {
            atomic_file::sync_parent_dir(&self.pivot)?;
            atomic_file::sync_parent_dir(&pivot)
        };
        sync()?;
        for file in files.iter().filter(|it| **it != pivot) {
            // `atomic_file` gives an incomplete file the extension `new`.
            if files.contains(&pivot) || file.extension().is_some_and(|it| it == "new") {
                atomic_file::remove(file)?;
            } else {
                let target = self
                    .pivot
                    .with_file_name(file.file_name().unwrap_or_default());
                fs::rename(file, &target).map_err(StateError::io("replace", &target))?;
            }
        }
        sync()?;
        fs::remove_dir_all(&self.directory).map_err(StateError::io("remove", &self.directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn crash_after_any_step_leaves_all_old_or_all_new_files() {
        const STEPS_TO_COMMIT: usize = 6;
        for completed in 0..=8 {
            let directory = Directory::new();
            let files = ["key", "a", "b"].map(|name| directory.path().join(name));
            for file in &files {
                fs::write(file, "old").unwrap();
            }
            let staging = Staging::new(files[0].clone());
            let staged = files.each_ref().map(|it| staging.path_for(it));
            let steps: [&dyn Fn(); 8] = [
                &|| fs::create_dir(&staging.directory).unwrap(),
                &|| fs::write(staged[0].with_extension("new"), "n").unwrap(),
                &|| staging.begin(b"new").unwrap(),
                &|| fs::write(&staged[1], "new").unwrap(),
                &|| fs::write(&staged[2], "new").unwrap(),
                &|| staging.commit().unwrap(),
                &|| fs::rename(&staged[1], &files[1]).unwrap(),
                &|| fs::rename(&staged[2], &files[2]).unwrap(),
            ];
            steps[..completed].iter().for_each(|step| step());
            staging.finish().unwrap();
            let expected = if completed < STEPS_TO_COMMIT {
                "old"
            } else {
                "new"
            };
            for file in &files {
                assert_eq!(fs::read_to_string(file).unwrap(), expected, "{completed}");
            }
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), files.len());
        }
    }
}
