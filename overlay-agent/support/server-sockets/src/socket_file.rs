//! Decides whether the file of a Unix socket or of its lock may be removed.

use std::{
    fs::{self, File, FileType},
    io,
    os::unix::{
        fs::{FileTypeExt as _, MetadataExt as _},
        net::UnixDatagram,
    },
    path::{Path, PathBuf},
};

use overlay_primitives::ownership::{Owned, Ownership};

/// An existing file at the path of one of the agent's sockets, or of that socket's lock.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    file_type: FileType,
    /// The device and inode numbers.
    identity: (u64, u64),
    is_empty: bool,
}

impl Ownership for SocketFile {
    /// The file that this process has created at the path, if any.
    type Evidence<'a> = Option<&'a SocketFile>;

    /// A socket cannot carry a mark. Without a record, the file must therefore be useless to every
    /// program: a socket to which no process is bound, or an empty file that no process has locked.
    fn is_ours(&self, created: Option<&Self>) -> bool {
        if let Some(created) = created {
            return created.identity == self.identity;
        }
        if self.is_socket() {
            // A stream listener rejects a datagram socket with another error. Unlike a connection,
            // this probe does not make systemd start the socket's service.
            let probe = UnixDatagram::unbound().and_then(|it| it.connect(&self.path));
            return probe.is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused);
        }
        self.file_type.is_file()
            && self.is_empty
            && self.path.extension() == Some("lock".as_ref())
            && File::open(&self.path).is_ok_and(|it| it.try_lock().is_ok())
    }
}

impl SocketFile {
    /// Returns `None` if nothing exists at `path`.
    pub fn find(path: &Path) -> io::Result<Option<Self>> {
        let metadata = match fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            metadata => metadata?,
        };
        Ok(Some(Self {
            path: path.to_owned(),
            file_type: metadata.file_type(),
            identity: (metadata.dev(), metadata.ino()),
            is_empty: metadata.len() == 0,
        }))
    }

    pub fn is_socket(&self) -> bool {
        self.file_type.is_socket()
    }
}

pub fn remove(file: &Owned<SocketFile>) -> io::Result<()> {
    fs::remove_file(&file.path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    fn is_removable(path: &Path) -> bool {
        SocketFile::find(path).unwrap().unwrap().is_ours(None)
    }

    #[test]
    fn files_that_another_program_uses_are_not_removable() {
        let directory = tempfile::tempdir().unwrap();
        let [socket, lock] = ["ovl.sock", "ovl.sock.lock"].map(|it| directory.path().join(it));
        let (listener, holder) = (
            UnixListener::bind(&socket).unwrap(),
            File::create(&lock).unwrap(),
        );
        holder.lock().unwrap();
        assert!(!is_removable(&socket) && !is_removable(&lock));
        drop((listener, holder));
        assert!(is_removable(&socket) && is_removable(&lock));
        fs::write(&lock, "data").unwrap();
        assert!(!is_removable(&lock));
    }
}
