//! Generates the fstab entries that a guest mounts with `mount -a -T` after it has booted.

use std::path::{Path, PathBuf};

/// One fstab entry.
#[derive(Debug)]
pub struct Mount {
    /// The device, virtiofs tag or directory to mount.
    pub source: String,
    /// The mount point in the guest.
    pub target: PathBuf,
    pub fs_type: &'static str,
    /// Comma-separated mount options.
    pub options: String,
}

impl Mount {
    /// Creates a read-only bind mount of a host directory. The source is under `/run/host`, so this
    /// works even if another mount in the guest hides the directory.
    pub fn bind_host_dir(directory: &Path, target: &Path) -> Self {
        let from = Path::new("/run/host").join(directory.strip_prefix("/").unwrap_or(directory));
        Self {
            source: from.to_string_lossy().into_owned(),
            target: target.to_owned(),
            fs_type: "none",
            options: "bind,ro".to_owned(),
        }
    }

    /// Formats the entry as an fstab line, including the trailing newline.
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

/// Escapes whitespace and backslashes as octal sequences, as fstab fields require.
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
    fn whitespace_in_fstab_paths_is_escaped() {
        let mount = Mount::bind_host_dir(Path::new("/a b\\c"), Path::new("/x\ty"));
        assert_eq!(
            mount.fstab_line(),
            "/run/host/a\\040b\\134c /x\\011y none bind,ro,X-mount.mkdir 0 0\n"
        );
    }
}
