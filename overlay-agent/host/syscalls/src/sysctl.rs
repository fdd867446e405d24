//! Reads and writes sysctls under `/proc/sys`. Those under `net` apply to the calling thread's
//! network namespace.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::FileExt as _,
    path::{Component, Path, PathBuf},
};

use overlay_primitives::diagnostic::REMEDY;

const ROOT: &str = "/proc/sys";

/// Writing this sysctl also overwrites the `forwarding` sysctl of every device and of `default`
/// (`addrconf_fixup_forwarding`, net/ipv6/addrconf.c).
pub const IPV6_FORWARDING: &str = "net/ipv6/conf/all/forwarding";
pub const IPV4_FORWARDING: &str = "net/ipv4/conf/all/forwarding";

#[derive(Debug, thiserror::Error)]
pub enum SysctlError {
    /// The name is not a relative path under `/proc/sys`, such as
    /// `net/ipv4/conf/ovl-in/accept_local`.
    #[error(
        "{0:?} is not a valid sysctl path under /proc/sys{REMEDY}separate the components with \
         slashes, because device names can contain dots"
    )]
    Name(String),
    #[error("cannot read sysctl {name}: {error}")]
    Read { name: String, error: io::Error },
    #[error("cannot set sysctl {name} to {value:?}: {error}{}", hint(.error))]
    Write {
        name: String,
        value: String,
        error: io::Error,
    },
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::NotFound => " (no such device, or the kernel lacks the setting)",
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            " (this requires root, and /proc/sys must be mounted writable)"
        }
        _ => "",
    }
}

/// Returns a sysctl's value without the trailing newline, or `None` if the sysctl does not exist.
pub fn read(name: &str) -> Result<Option<String>, SysctlError> {
    match read_value(&path(name)?) {
        Ok(value) => Ok(Some(value.trim_end().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(SysctlError::Read {
            name: name.to_owned(),
            error,
        }),
    }
}

/// Reads a short value with one system call, because the agent polls many sysctls.
fn read_value(path: &Path) -> io::Result<String> {
    let mut start = [0; 64];
    match io::Read::read(&mut fs::File::open(path)?, &mut start)? {
        len if len < start.len() => Ok(String::from_utf8_lossy(&start[..len]).into_owned()),
        _ => fs::read_to_string(path),
    }
}

/// An open sysctl, with the start of the value that it had when it was opened.
#[derive(Debug)]
pub struct WatchedSysctl {
    file: fs::File,
    value: [u8; WATCHED_LEN],
}

/// The sysctls that the agent changes hold one number.
const WATCHED_LEN: usize = 32;

impl WatchedSysctl {
    /// Returns `None` if the sysctl does not exist.
    pub fn open(name: &str) -> Result<Option<Self>, SysctlError> {
        let open = |path| {
            let file = fs::File::open(path)?;
            read_start(&file).map(|value| Self { file, value })
        };
        match open(path(name)?) {
            Ok(watched) => Ok(Some(watched)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(SysctlError::Read {
                name: name.to_owned(),
                error,
            }),
        }
    }

    /// Returns whether the sysctl has another value, or no longer exists. Takes one system call.
    pub fn has_changed(&self) -> bool {
        !read_start(&self.file).is_ok_and(|value| value == self.value)
    }
}

fn read_start(file: &fs::File) -> io::Result<[u8; WATCHED_LEN]> {
    let mut start = [0; WATCHED_LEN];
    file.read_at(&mut start, 0).map(|_| start)
}

/// Sets a sysctl. Skips the write if the sysctl already has this value.
pub fn write(name: &str, value: &str) -> Result<(), SysctlError> {
    if read(name)?.as_deref() == Some(value) {
        return Ok(());
    }
    if !(name.starts_with("net/ipv6/conf/") && name.ends_with("/forwarding")) || value == "0" {
        return write_value(name, value);
    }
    // Enabling IPv6 forwarding on any device deletes the advertised default routes of all devices,
    // except where `accept_ra` is 2 (`rt6_purge_dflt_routers`, net/ipv6/route.c).
    let protected = accept_ra_of_listening_devices()?;
    let set_all = |value| {
        // A device can disappear at any time.
        for accept_ra in &protected {
            let _gone = write_value(accept_ra, value);
        }
    };
    set_all("2");
    let result = write_value(name, value);
    set_all("1");
    result
}

fn write_value(name: &str, value: &str) -> Result<(), SysctlError> {
    fs::write(path(name)?, value).map_err(|error| SysctlError::Write {
        name: name.to_owned(),
        value: value.to_owned(),
        error,
    })
}

/// Returns the `accept_ra` sysctls that are 1, for the devices that do not forward. On such a
/// device, the value 2 has the same meaning.
fn accept_ra_of_listening_devices() -> Result<Vec<String>, SysctlError> {
    let mut names = Vec::new();
    for (forwarding, value) in overwritten_by(IPV6_FORWARDING)? {
        let accept_ra = format!("{}accept_ra", forwarding.trim_end_matches("forwarding"));
        // A new device would inherit the temporary value from `default`.
        let is_device = accept_ra != "net/ipv6/conf/default/accept_ra";
        if is_device && value == "0" && read(&accept_ra)?.as_deref() == Some("1") {
            names.push(accept_ra);
        }
    }
    Ok(names)
}

/// Reads the sysctls in `names`, omitting those that do not exist.
pub fn observe<'a>(
    names: impl IntoIterator<Item = &'a str>,
) -> Result<BTreeMap<String, String>, SysctlError> {
    let mut values = BTreeMap::new();
    for name in names {
        if let Some(value) = read(name)? {
            values.insert(name.to_owned(), value);
        }
    }
    Ok(values)
}

/// Returns the other sysctls that writing `name` overwrites as a side effect, with their current
/// values.
pub fn overwritten_by(name: &str) -> Result<BTreeMap<String, String>, SysctlError> {
    if name != IPV6_FORWARDING {
        return Ok(BTreeMap::new());
    }
    let directory = "net/ipv6/conf";
    let failed = |error| SysctlError::Read {
        name: directory.to_owned(),
        error,
    };
    let mut names = Vec::new();
    for entry in fs::read_dir(path(directory)?).map_err(failed)? {
        let device = entry.map_err(failed)?.file_name();
        names.push(format!("{directory}/{}/forwarding", device.display()));
    }
    observe(
        names
            .iter()
            .map(String::as_str)
            .filter(|other| *other != name),
    )
}

fn path(name: &str) -> Result<PathBuf, SysctlError> {
    let relative = Path::new(name);
    let normal = relative
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if name.is_empty() || !normal {
        return Err(SysctlError::Name(name.to_owned()));
    }
    Ok(Path::new(ROOT).join(relative))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_outside_proc_sys_is_rejected() {
        for name in ["", "/etc/passwd", "net/../../etc/passwd", "../sys"] {
            assert!(matches!(read(name), Err(SysctlError::Name(_))), "{name:?}");
        }
    }

    #[test]
    fn watched_sysctl_reports_only_a_new_value() {
        let watch = |name| WatchedSysctl::open(name).unwrap();
        assert!(!watch("kernel/ostype").unwrap().has_changed());
        assert!(watch("kernel/random/uuid").unwrap().has_changed());
        assert!(watch("net/ipv4/conf/no-such-device/forwarding").is_none());
    }

    #[test]
    fn missing_sysctl_reads_as_none_and_is_not_observed() {
        let missing = "net/ipv4/conf/no-such-device/forwarding";
        assert_eq!(read(missing).unwrap(), None);
        let observed = observe(["kernel/ostype", missing]).unwrap();
        assert_eq!(observed.len(), 1);
        assert_eq!(observed["kernel/ostype"], "Linux");
    }
}
