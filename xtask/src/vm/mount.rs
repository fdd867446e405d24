//! What a guest mounts once it is up, as lines of a table for `mount -a -T`.

use std::path::{Path, PathBuf};

/// A line of the table.
#[derive(Debug)]
pub struct Mount {
    /// A device, a tag or a directory.
    pub source: String,
    /// Where, in the guest.
    pub target: PathBuf,
    /// Type of the file system.
    pub fs_type: &'static str,
    /// Its options, separated by commas.
    pub options: String,
}

impl Mount {
    /// A directory of this machine, read-only, whatever the guest has mounted above it.
    pub fn bind_host_dir(directory: &Path, target: &Path) -> Self {
        let from = Path::new("/run/host").join(directory.strip_prefix("/").unwrap_or(directory));
        Self {
            source: from.to_string_lossy().into_owned(),
            target: target.to_owned(),
            fs_type: "none",
            options: "bind,ro".to_owned(),
        }
    }

    /// The line, with its end.
    pub fn fstab_line(&self) -> String {
        let Self {
            source,
            target,
            fs_type,
            options,
        } = self;
        let (source, target) = (
            escape_field(source),
            escape_field(&target.to_string_lossy()),
        );
        let comma = if options.is_empty() { "" } else { "," };
        format!(
            "{source} {target} {fs_type} {}{comma}X-mount.mkdir 0 0\n",
            escape_field(options)
        )
    }
}

/// A text as a field of the table.
fn escape_field(text: &str) -> String {
    text.chars()
        .map(|c| match c {
            ' ' | '\t' | '\n' | '\\' => format!("\\{:03o}", u32::from(c)),
            c => c.to_string(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whitespace_in_paths_is_escaped() {
        let mount = Mount::bind_host_dir(Path::new("/a b\\c"), Path::new("/x\ty"));
        assert_eq!(
            mount.fstab_line(),
            "/run/host/a\\040b\\134c /x\\011y none bind,ro,X-mount.mkdir 0 0\n"
        );
    }
}
