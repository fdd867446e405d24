//! Reads user-supplied text files with a size limit, in any encoding that
//! [`overlay_primitives::text::encoding`] supports.

use std::{
    fs::File,
    io::{self, BufRead, Read},
    path::{Path, PathBuf},
};

use overlay_primitives::text::encoding::{self, TextEncodingError};
use zeroize::Zeroizing;

/// The expected kind of a text file: its name in error messages, and its size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSpec {
    pub name: &'static str,
    /// Larger than any valid file of this kind, so that a wrong file is rejected before it exhausts
    /// memory.
    pub max_bytes: u64,
}

/// An error from reading a text file. The message never includes the file's contents, which may be
/// secret.
#[derive(Debug, thiserror::Error)]
pub enum TextFileError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is too large to be the {} (limit: {} bytes): check the file name", path.display(), content.name, content.max_bytes)]
    TooLong { path: PathBuf, content: FileSpec },
    #[error("{} {source}", path.display())]
    NotText {
        path: PathBuf,
        source: TextEncodingError,
    },
}

impl TextFileError {
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Read { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// Reads and decodes a text file into a string that is zeroized on drop.
pub fn read(path: &Path, content: FileSpec) -> Result<Zeroizing<String>, TextFileError> {
    let file = File::open(path).map_err(|source| TextFileError::Read {
        path: path.to_owned(),
        source,
    })?;
    read_open(&file, path, content)
}

/// Like [`read`], for an already open file. `path` is used only in error messages.
pub fn read_open(
    file: &File,
    path: &Path,
    content: FileSpec,
) -> Result<Zeroizing<String>, TextFileError> {
    let failed = |source| TextFileError::Read {
        path: path.to_owned(),
        source,
    };
    let too_long = || TextFileError::TooLong {
        path: path.to_owned(),
        content,
    };
    // A pipe reports no length, so the limit is checked again after reading.
    let length = file.metadata().map_err(failed)?.len();
    if length > content.max_bytes {
        return Err(too_long());
    }
    let bytes = read_limited(file, length, content.max_bytes).map_err(failed)?;
    if bytes.len() as u64 > content.max_bytes {
        return Err(too_long());
    }
    encoding::decode(&bytes).map_err(|source| TextFileError::NotText {
        path: path.to_owned(),
        source,
    })
}

/// Reads until EOF, but at most `max_bytes + 1` bytes. The buffer is grown manually, because
/// `Vec`'s own reallocation would leave copies of a secret in freed memory.
fn read_limited(input: impl Read, expected: u64, max_bytes: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut input = input.take(max_bytes.saturating_add(1));
    let capacity = usize::try_from(expected).unwrap_or(0).max(4096) + 1;
    let mut bytes = Zeroizing::new(Vec::with_capacity(capacity));
    loop {
        let spare = bytes.capacity() - bytes.len();
        if spare == 0 {
            let mut larger = Zeroizing::new(Vec::with_capacity(bytes.capacity() * 2));
            larger.extend_from_slice(&bytes);
            bytes = larger;
            continue;
        }
        let read = Read::take(&mut input, spare as u64).read_to_end(&mut bytes)?;
        if read < spare {
            return Ok(bytes);
        }
    }
}

/// Reads and decodes the first line of `input`, without waiting for EOF.
pub fn read_first_line(input: &mut dyn BufRead, max_bytes: u64) -> io::Result<Zeroizing<String>> {
    let mut input = input.take(max_bytes);
    let mut bytes = Zeroizing::new(Vec::with_capacity(usize::try_from(max_bytes).unwrap_or(0)));
    input.read_until(b'\n', &mut bytes)?;
    if encoding::is_utf16(&bytes) && bytes.len() % 2 == 1 {
        // Read the second byte of the UTF-16 newline.
        Read::take(&mut input, 1).read_to_end(&mut bytes)?;
    }
    let mut text = encoding::decode(&bytes).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("the input {error}"))
    })?;
    let end = text.find('\n').unwrap_or(text.len());
    text.truncate(end);
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const SMALL: FileSpec = FileSpec {
        name: "small text",
        max_bytes: 10_000,
    };

    #[test]
    fn files_are_read_fully_and_errors_include_the_path() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let text = "a line\r\n".repeat(1000);
        fs::write(&path, format!("\u{feff}{text}")).unwrap();
        assert_eq!(*read(&path, SMALL).unwrap(), text.replace('\r', ""));
        for (bytes, message) in [
            (vec![b'a'; 10_001], "too large to be the small text"),
            (b"a\xe9".to_vec(), "save it as UTF-8"),
        ] {
            fs::write(&path, bytes).unwrap();
            let error = read(&path, SMALL).unwrap_err().to_string();
            assert!(
                error.contains(message) && error.contains("/file "),
                "{error}"
            );
        }
        fs::remove_file(&path).unwrap();
        assert!(read(&path, SMALL).unwrap_err().is_missing());
        // `/dev/zero` reports no length and never reaches EOF.
        let endless = read(Path::new("/dev/zero"), SMALL);
        assert!(matches!(endless, Err(TextFileError::TooLong { .. })));
    }

    #[test]
    fn read_limited_handles_any_length_and_size_hint() {
        for length in [0_usize, 1, 4095, 4096, 4097, 8193, 9999, 10_000] {
            let all: Vec<u8> = (0..length).map(|n| n as u8).collect();
            assert_eq!(*read_limited(&all[..], 0, 10_000).unwrap(), all);
            assert_eq!(*read_limited(&all[..], length as u64, 10_000).unwrap(), all);
        }
        assert_eq!(
            read_limited(io::repeat(7), 0, 10_000).unwrap().len(),
            10_001
        );
    }

    #[test]
    fn first_line_stops_at_newline_in_every_encoding() {
        let utf16: Vec<u8> = "\u{feff}one\r\ntwo\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for bytes in [b"one\ntwo\n", b"one\r\ntwo", b"one", &utf16[..]] as [&[u8]; 4] {
            let mut input = bytes;
            assert_eq!(read_first_line(&mut input, 4096).unwrap().trim(), "one");
        }
        let error = read_first_line(&mut &b"\xe9\n"[..], 4096).unwrap_err();
        assert!(error.to_string().contains("save it as UTF-8"), "{error}");
    }
}
