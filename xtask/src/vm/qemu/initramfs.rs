//! Builds the initramfs for QEMU guests. It contains a few host programs with their libraries, and
//! the kernel modules needed to mount the host's root file system. That file system provides
//! everything else.

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::fs;
use std::hash::{Hash as _, Hasher as _};
use std::io::Cursor;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use super::fstab;
use super::modules::ModulesDep;
use crate::atomic::write_if_changed;
use crate::command;
use crate::vm::kernel::KernelImage;

/// The scripts and fstab files of the initramfs, as pairs of file name and content.
const EMBEDDED_FILES: &[(&str, &str)] = &[
    ("init", include_str!("init.sh")),
    ("guest.sh", include_str!("../guest.sh")),
    ("first.fstab", fstab::EARLY),
    ("host.fstab", fstab::HOST_ROOT),
    ("new.fstab", fstab::GUEST_ROOT),
];

/// The symlinks that udev would normally create in `/dev`. `init.sh` copies them there.
const DEV_SYMLINKS: &[(&str, &str)] = &[
    ("links/fd", "/proc/self/fd"),
    ("links/stdin", "/proc/self/fd/0"),
    ("links/stdout", "/proc/self/fd/1"),
    ("links/stderr", "/proc/self/fd/2"),
];

/// The kernel modules that the guest needs to mount its root file system and to communicate with
/// xtask.
const MODULES: &[&str] = &["virtio_pci", "virtio_console", "virtiofs", "overlay"];

/// The programs that `init.sh` runs, as pairs of initramfs path and host program name.
const PROGRAMS: &[(&str, &str)] = &[
    ("/bin/dash", "dash"),
    ("/bin/mount", "mount"),
    ("/bin/mkdir", "mkdir"),
    ("/bin/cp", "cp"),
    ("/bin/setpriv", "setpriv"),
    ("/bin/sleep", "sleep"),
    ("/bin/modprobe", "modprobe"),
    ("/bin/switch_root", "switch_root"),
];

/// The directories that `init.sh` expects to exist, mostly as mount points.
const MOUNT_POINTS: &[&str] = &["above", "dev", "host", "links", "new", "proc", "sys"];

/// Returns the path of the initramfs for `image`. It is cached in `dir` and rebuilt if any input
/// has changed.
pub fn ensure(image: &KernelImage, dir: &Path) -> Result<PathBuf> {
    let files = collect_files(image)?;
    let path = dir.join(format!(
        "initramfs-{}-{:016x}.cpio",
        image.release,
        fingerprint(&files)?
    ));
    if !path.exists() {
        write_if_changed(&path, &build_cpio(&files)?)?;
    }
    Ok(path)
}

/// Lists the host files to include, as a map from archive path (without a leading slash) to host
/// path.
fn collect_files(image: &KernelImage) -> Result<BTreeMap<String, PathBuf>> {
    let mut files = BTreeMap::new();
    for (path, name) in PROGRAMS {
        let program = command::find_program(name)
            .with_context(|| format!("cannot find `{name}`, which the test VM needs to boot"))?;
        let ldd = command::capture(Command::new("ldd").arg(&program).env("LC_ALL", "C"))?;
        for library in parse_ldd(&ldd) {
            files.insert(library.trim_start_matches('/').to_owned(), library.into());
        }
        files.insert(path.trim_start_matches('/').to_owned(), program);
    }
    let modules = format!("lib/modules/{}", image.release);
    let read = |name: &str| {
        let path = image.modules.join(name);
        fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))
    };
    let dep = read("modules.dep")?;
    let mut needed: Vec<String> = ModulesDep::parse(&dep)
        .resolve(MODULES, &read("modules.builtin")?)?
        .into_iter()
        .map(str::to_owned)
        .collect();
    needed.extend(
        [
            "dep.bin",
            "alias.bin",
            "symbols.bin",
            "builtin.bin",
            "builtin.alias.bin",
            "dep",
        ]
        .map(|kind| format!("modules.{kind}")),
    );
    for file in needed {
        files.insert(format!("{modules}/{file}"), image.modules.join(&file));
    }
    Ok(files)
}

/// Returns the absolute library paths in the output of `ldd`.
fn parse_ldd(ldd: &str) -> impl Iterator<Item = &str> {
    ldd.split_whitespace().filter(|word| word.starts_with('/'))
}

/// Hashes the inputs of the initramfs for its cache file name. Host files contribute their path,
/// size and modification time.
fn fingerprint(files: &BTreeMap<String, PathBuf>) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    (EMBEDDED_FILES, DEV_SYMLINKS, MOUNT_POINTS).hash(&mut hasher);
    for (name, path) in files {
        let meta =
            fs::metadata(path).with_context(|| format!("failed to read {}", path.display()))?;
        (name, path, meta.len(), meta.mtime(), meta.mtime_nsec()).hash(&mut hasher);
    }
    Ok(hasher.finish())
}

fn build_cpio(files: &BTreeMap<String, PathBuf>) -> Result<Vec<u8>> {
    const MODE_DIRECTORY: u32 = 0o040_755;
    const MODE_EXECUTABLE: u32 = 0o100_755;
    const MODE_SYMLINK: u32 = 0o120_777;
    let mut entries: BTreeMap<String, (u32, Vec<u8>)> = BTreeMap::new();
    for (name, text) in EMBEDDED_FILES {
        entries.insert((*name).into(), (MODE_EXECUTABLE, text.as_bytes().into()));
    }
    for (name, target) in DEV_SYMLINKS {
        entries.insert((*name).into(), (MODE_SYMLINK, target.as_bytes().into()));
    }
    for point in MOUNT_POINTS {
        entries.insert((*point).into(), (MODE_DIRECTORY, Vec::new()));
    }
    for (name, path) in files {
        let bytes = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
        for parent in Path::new(name).ancestors().skip(1) {
            match parent.to_str() {
                Some("") => {}
                Some(parent) => {
                    entries
                        .entry(parent.into())
                        .or_insert((MODE_DIRECTORY, Vec::new()));
                }
                None => bail!("the path of {name} is not valid UTF-8"),
            }
        }
        entries.insert(name.clone(), (MODE_EXECUTABLE, bytes));
    }
    // The kernel needs each directory to precede its contents, which the map's sort order
    // guarantees.
    let inputs = entries
        .into_iter()
        .zip(1..)
        .map(|((name, (mode, bytes)), inode)| {
            let entry = cpio::NewcBuilder::new(&name).mode(mode).ino(inode).nlink(1);
            (entry, Cursor::new(bytes))
        });
    cpio::write_cpio(inputs, Vec::new()).context("failed to write the initramfs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_library_paths_from_ldd() {
        let ldd = "\tlinux-vdso.so.1 (0x00007ffd)\n\
                   \tlibc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f1)\n\
                   \t/lib64/ld-linux-x86-64.so.2 (0x00007f2)\n";
        assert_eq!(
            parse_ldd(ldd).collect::<Vec<_>>(),
            [
                "/lib/x86_64-linux-gnu/libc.so.6",
                "/lib64/ld-linux-x86-64.so.2"
            ]
        );
    }

    #[test]
    fn initramfs_lists_directories_before_their_content() {
        let files = BTreeMap::from([("lib/a/b".to_owned(), PathBuf::from("/proc/version"))]);
        let bytes = build_cpio(&files).expect("written");
        let position = |name: &str| {
            let name = format!("{name}\0");
            bytes
                .windows(name.len())
                .position(|window| window == name.as_bytes())
                .expect(&name)
        };
        assert!(position("lib") < position("lib/a"));
        assert!(position("lib/a") < position("lib/a/b"));
        assert!(bytes.starts_with(b"070701"));
    }
}
