//! Reads the host's rules that forbid kernel modules, also from inside a pod.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read as _},
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::Path,
};

use rustix::{
    fs::{Dir, Mode, OFlags, ResolveFlags},
    io::Errno,
};

use crate::{
    modprobe::{self, Rule},
    sysctl,
};

/// The modprobe configuration directories, in the order of modprobe.d(5). A file hides files of the
/// same name in later directories.
const DIRECTORIES: [&str; 5] = [
    "etc/modprobe.d",
    "run/modprobe.d",
    "usr/local/lib/modprobe.d",
    "usr/lib/modprobe.d",
    "lib/modprobe.d",
];
/// The host's root directory, for a pod that shares the host's PID namespace.
pub const HOST_ROOT: &str = "/proc/1/root";
/// Maximum number of bytes read from one file.
const MAX_FILE_SIZE: u64 = 1 << 20;

/// Reads all rules that forbid modules.
pub fn read() -> Vec<Rule> {
    let mut rules = read_for_single_modules();
    rules.extend(read_for_all_modules());
    rules
}

/// Reads the sysctl that keeps the kernel from loading any module, if one is set.
pub fn read_for_all_modules() -> Option<Rule> {
    let read = |name| sysctl::read(name).ok().flatten();
    modprobe::parse_sysctls(&read("kernel/modules_disabled")?, &read("kernel/modprobe")?)
}

/// Reads the modprobe rules from the host's root directory, this process's root directory, and the
/// kernel command line.
pub fn read_for_single_modules() -> Vec<Rule> {
    let mut rules = read_from_root(Path::new(HOST_ROOT));
    rules.extend(read_from_root(Path::new("/")));
    let command_line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    rules.extend(modprobe::parse_command_line(&command_line));
    rules
}

fn read_from_root(root: &Path) -> Vec<Rule> {
    let mut files = BTreeMap::new();
    for directory in DIRECTORIES.map(Path::new) {
        let entries = open_in_root(root, directory).and_then(|directory| Ok(Dir::new(directory)?));
        for entry in entries.into_iter().flatten().map_while(Result::ok) {
            let name = entry.file_name().to_bytes();
            if name.ends_with(b".conf") && !name.starts_with(b".") {
                let path = directory.join(OsStr::from_bytes(name));
                files.entry(name.to_vec()).or_insert(path);
            }
        }
    }
    let rules = files.values().flat_map(|path| {
        let mut content = Vec::new();
        let file = open_in_root(root, path).map(File::from);
        if let Err(error) = file.and_then(|file| file.take(MAX_FILE_SIZE).read_to_end(&mut content))
        {
            tracing::debug!(%error, path = %path.display(), "cannot read a modprobe.d file");
        }
        let path = format!("/{}", path.display());
        modprobe::parse_file(&path, &String::from_utf8_lossy(&content))
    });
    rules.collect()
}

/// Opens `path` for reading, and resolves absolute symbolic links below `root`.
fn open_in_root(root: &Path, path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let root = File::open(root)?;
    match rustix::fs::openat2(&root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
        // The systemd unit's sandbox rejects `openat2`. Plain `openat` is correct in that case,
        // because the agent's root directory is the host's.
        Err(Errno::NOSYS | Errno::PERM | Errno::AGAIN) => {
            Ok(rustix::fs::openat(&root, path, flags, Mode::empty())?)
        }
        opened => Ok(opened?),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn sources(root: &Path) -> Vec<String> {
        let rules = read_from_root(root).into_iter();
        rules.map(|rule| rule.source).collect()
    }

    fn write(root: &Path, path: &str, content: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    #[test]
    fn every_modprobe_directory_is_read_and_missing_ones_are_skipped() {
        for directory in DIRECTORIES {
            let root = tempfile::tempdir().unwrap();
            assert!(sources(root.path()).is_empty());
            for name in ["a.conf", "a.conf.disabled", ".b.conf"] {
                write(root.path(), &format!("{directory}/{name}"), "blacklist a");
            }
            assert_eq!(sources(root.path()), [format!("/{directory}/a.conf")]);
        }
    }

    #[test]
    fn modprobe_file_in_etc_overrides_same_name_in_usr_lib() {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), "usr/lib/modprobe.d/a.conf", "blacklist a");
        write(root.path(), "etc/modprobe.d/a.conf", "");
        assert!(sources(root.path()).is_empty());
    }

    #[test]
    fn absolute_modprobe_symlinks_are_resolved_in_the_host_root() {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), "store/rules", "blacklist a");
        fs::create_dir_all(root.path().join("etc/modprobe.d")).unwrap();
        symlink("/store/rules", root.path().join("etc/modprobe.d/a.conf")).unwrap();
        assert_eq!(sources(root.path()), ["/etc/modprobe.d/a.conf"]);
    }
}
