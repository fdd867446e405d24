//! Reads secrets from files or standard input, and creates files that hold secrets. A secret is
//! never passed as a command-line argument.

use std::{
    fs::File,
    io::Write as _,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow};
use overlay_environment::text_file::{self, FileSpec};
use overlay_primitives::text::mistake::find_mistake;
use overlay_storage::private_file;
use zeroize::Zeroizing;

use super::{CliError, terminal::Terminal};

const SECRET_FILE: FileSpec = FileSpec {
    name: "secret",
    max_bytes: 4096,
};

/// Reads a secret from `path`, or from standard input if `path` is `-`. Surrounding whitespace is
/// removed.
pub fn read(
    path: &Path,
    prompt: &str,
    terminal: &mut Terminal,
) -> Result<Zeroizing<String>, CliError> {
    let secret = if path == Path::new("-") {
        terminal.read_secret(prompt)?
    } else {
        read_file(path)?
    };
    // Secrets contain only letters, digits and hyphens. Detect copy-and-paste damage, such as a
    // word processor replacing hyphens with dashes.
    match find_mistake(&secret) {
        Some(found) => Err(CliError::Input(anyhow!(
            "the secret was altered when it was copied: {found}, or copy it as plain text"
        ))),
        None => Ok(secret),
    }
}

fn read_file(path: &Path) -> Result<Zeroizing<String>, CliError> {
    let file = File::open(path)
        .with_context(|| format!("cannot open {}", path.display()))
        .map_err(CliError::Input)?;
    let metadata = file
        .metadata()
        .with_context(|| format!("cannot read the metadata of {}", path.display()))?;
    if metadata.is_file() && metadata.mode() & 0o077 != 0 {
        return Err(CliError::Input(anyhow!(
            "{} contains a secret but is accessible to other users (mode {:04o}): run `chmod \
             600` on the file, and treat the secret as compromised",
            path.display(),
            metadata.mode() & 0o7777
        )));
    }
    let text = text_file::read_open(&file, path, SECRET_FILE).map_err(CliError::input)?;
    let trimmed = Zeroizing::new(text.trim().to_owned());
    if trimmed.is_empty() {
        return Err(CliError::Input(anyhow!(
            "{} is empty: write the secret to this file",
            path.display()
        )));
    }
    Ok(trimmed)
}

/// Creates a file with mode 0600. Fails if the file already exists.
pub fn create(path: &Path) -> Result<File, CliError> {
    private_file::create(path)
        .with_context(|| {
            format!(
                "cannot create {} (an existing file is not overwritten)",
                path.display()
            )
        })
        .map_err(CliError::Input)
}

/// A newly created file with mode 0600 that is deleted on drop unless [`Self::finish`] succeeded.
pub struct PendingFile {
    path: PathBuf,
    file: File,
    finished: bool,
}

impl PendingFile {
    pub fn create(path: &Path) -> Result<Self, CliError> {
        let file = create(path)?;
        Ok(Self {
            path: path.to_owned(),
            file,
            finished: false,
        })
    }

    pub fn finish(mut self, content: &[u8]) -> Result<(), CliError> {
        self.file
            .write_all(content)
            .and_then(|()| self.file.sync_all())
            .with_context(|| format!("cannot write {}", self.path.display()))?;
        self.finished = true;
        Ok(())
    }
}

impl std::io::Write for PendingFile {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.file.flush()
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if !self.finished {
            // An empty or partially written file is useless.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;

    fn read_with_stdin(path: &Path, input: &'static str) -> Result<Zeroizing<String>, CliError> {
        let mut terminal = Terminal::scripted(std::io::sink(), std::io::sink(), input, false);
        read(path, "Token", &mut terminal)
    }

    fn error_text(result: Result<Zeroizing<String>, CliError>) -> String {
        match result.map(|_| ()).unwrap_err() {
            CliError::Input(error) | CliError::Runtime(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn secret_is_read_from_private_file_or_stdin() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        fs::write(&path, "  secret\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = error_text(read_with_stdin(&path, ""));
        assert!(error.contains("chmod 600"), "{error}");
        assert!(!error.contains("secret\n"), "{error}");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(*read_with_stdin(&path, "").ok().unwrap(), "secret");
        let typed = read_with_stdin(Path::new("-"), "typed\nnext line\n");
        assert_eq!(*typed.ok().unwrap(), "typed");
        assert!(error_text(read_with_stdin(Path::new("-"), "\n")).contains("standard input"));
        fs::write(&path, "x".repeat(5000)).unwrap();
        assert!(error_text(read_with_stdin(&path, "")).contains("too large"));
        fs::write(&path, "\n").unwrap();
        assert!(error_text(read_with_stdin(&path, "")).contains("empty"));
        assert!(error_text(read_with_stdin(&directory.path().join("none"), "")).contains("none"));
    }

    #[test]
    fn secret_is_read_in_windows_encodings() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let utf16 = "\u{feff}OVL1-W\r\n".encode_utf16();
        for bytes in [
            b"\xef\xbb\xbfOVL1-W\r\n".to_vec(),
            utf16.flat_map(u16::to_le_bytes).collect(),
            "OVL1-W\u{a0}\r".into(),
        ] {
            fs::write(&path, bytes).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            assert_eq!(*read_with_stdin(&path, "").ok().unwrap(), "OVL1-W");
        }
        let typed = read_with_stdin(Path::new("-"), "\u{feff}OVL1-W\r\n");
        assert_eq!(*typed.ok().unwrap(), "OVL1-W");
        fs::write(&path, b"OVL1-W\xe9").unwrap();
        assert!(error_text(read_with_stdin(&path, "")).contains("save it as UTF-8"));
        let error = error_text(read_with_stdin(Path::new("-"), "OVL1–W\n"));
        assert!(
            error.contains("U+2013") && !error.contains("OVL1"),
            "{error}"
        );
    }

    #[test]
    fn pending_secret_file_is_private_and_removed_unless_finished() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let file = PendingFile::create(&path).ok().unwrap();
        assert!(PendingFile::create(&path).is_err());
        drop(file);
        assert!(!path.exists());
        let file = PendingFile::create(&path).ok().unwrap();
        assert!(file.finish(b"content").is_ok());
        assert_eq!(fs::read(&path).unwrap(), b"content");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o600);
    }
}
