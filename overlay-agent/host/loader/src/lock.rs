//! A file lock that allows only one process at a time to change a data plane.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Component, Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use super::error::BpfError;

/// Directory of the lock files. The BPF file system does not support file locks.
const DIRECTORY: &str = "/run/overlay";

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The line that follows the holder's PID in the lock file during a load.
const LOADING_LINE: &str = "loading\n";

/// An exclusive lock on a pin directory, released when this value is dropped or the process exits.
#[derive(Debug)]
pub(super) struct PinLock {
    path: PathBuf,
    file: File,
}

impl PinLock {
    /// Acquires the lock for the pin directory `root`, waiting at most `timeout`.
    pub(super) fn acquire(root: &Path, timeout: Duration) -> Result<Self, BpfError> {
        let path = Path::new(DIRECTORY).join(file_name(root));
        let deadline = Instant::now() + timeout;
        loop {
            let mut file = open(&path)?;
            match file.try_lock() {
                Ok(()) if is_same_file(&file, &path)? => {
                    let lock = Self { path, file };
                    lock.set_loading(false)?;
                    return Ok(lock);
                }
                // The previous holder deleted the file, so locking it excludes no other process.
                // Retry with a new file.
                Ok(()) => {}
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    thread::sleep(POLL_INTERVAL)
                }
                Err(TryLockError::WouldBlock) => {
                    let mut holder = String::new();
                    // Ignore read errors: the holder's PID only adds detail to the error message.
                    let _ = file.read_to_string(&mut holder);
                    return Err(BpfError::Locked {
                        root: root.to_path_buf(),
                        lock: path,
                        holder: holder.lines().next().and_then(|it| it.parse().ok()),
                        waited: timeout,
                    });
                }
                Err(TryLockError::Error(error)) => {
                    return Err(BpfError::io("lock", &path)(error));
                }
            }
        }
    }

    /// Writes this process's PID to the lock file, and sets the result of [`is_loading`].
    pub(super) fn set_loading(&self, is_loading: bool) -> Result<(), BpfError> {
        let state = if is_loading { LOADING_LINE } else { "" };
        let content = format!("{}\n{state}", std::process::id());
        (self.file.set_len(0))
            .and_then(|()| self.file.write_all_at(content.as_bytes(), 0))
            .map_err(BpfError::io("write to the lock file", &self.path))
    }

    /// Deletes the lock file and releases the lock.
    pub(super) fn remove(self) -> Result<(), BpfError> {
        fs::remove_file(&self.path).map_err(BpfError::io("remove the lock file", &self.path))?;
        // Ignore failure: the directory may contain other files.
        let _ = fs::remove_dir(DIRECTORY);
        Ok(())
    }
}

/// Returns whether any process is loading the data plane at `root`, whose pins do not appear
/// atomically.
pub(super) fn is_loading(root: &Path) -> bool {
    File::open(Path::new(DIRECTORY).join(file_name(root))).is_ok_and(|file| {
        io::read_to_string(&file).is_ok_and(|it| it.ends_with(LOADING_LINE))
            // A load that has failed or was killed leaves the line, but not the lock.
            && matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
    })
}

fn open(path: &Path) -> Result<File, BpfError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(DIRECTORY)
        .map_err(BpfError::io("create", DIRECTORY))?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)
        .map_err(BpfError::io("open the lock file", path))
}

/// Returns whether `path` still refers to the open `file`.
fn is_same_file(file: &File, path: &Path) -> Result<bool, BpfError> {
    let opened = file
        .metadata()
        .map_err(BpfError::io("read the metadata of the lock file", path))?;
    match fs::symlink_metadata(path) {
        Ok(found) => Ok((found.dev(), found.ino()) == (opened.dev(), opened.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(BpfError::io("read the metadata of the lock file", path)(
            error,
        )),
    }
}

/// Returns the lock file name for a pin directory: `/sys/fs/bpf/overlay` gives
/// `bpf-sys-fs-bpf-overlay.lock`.
fn file_name(root: &Path) -> String {
    let mut name = String::from("bpf");
    for component in root.components() {
        if let Component::Normal(part) = component {
            name.push('-');
            name.push_str(&part.to_string_lossy());
        }
    }
    name + ".lock"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_file_is_named_after_pin_directory() {
        assert_eq!(
            file_name(Path::new("/sys/fs/bpf/overlay")),
            "bpf-sys-fs-bpf-overlay.lock"
        );
    }
}
