//! Builds the command line that installs missing tools on a distribution without Debian's packages.

use std::collections::BTreeSet;

use crate::command;

struct PackageManager {
    program: &'static str,
    arguments: &'static str,
    /// The Debian packages that have other names here.
    renamed: &'static [(&'static str, &'static str)],
}

const MANAGERS: [PackageManager; 3] = [
    PackageManager {
        program: "dnf",
        arguments: "install",
        renamed: &[
            ("debian-archive-keyring", "debian-keyring"),
            ("iproute2", "iproute iproute-tc"),
            ("perl-base", "perl-interpreter"),
            ("rpm", "rpm-build"),
        ],
    },
    PackageManager {
        program: "pacman",
        arguments: "-S --needed",
        renamed: &[
            ("bpftool", "bpf"),
            ("perl-base", "perl"),
            ("rpm", "rpm-tools"),
        ],
    },
    PackageManager {
        program: "zypper",
        arguments: "install",
        renamed: &[
            ("iperf3", "iperf"),
            ("qemu-system-x86", "qemu-x86"),
            ("rpm", "rpm-build"),
        ],
    },
];

/// The Debian packages that have their upstream names in all of [`MANAGERS`].
const UPSTREAM_NAMES: [(&str, &str); 3] = [
    ("iputils-ping", "iputils"),
    ("mount", "util-linux"),
    ("xz-utils", "xz"),
];

impl PackageManager {
    fn install_line(&self, debian_packages: &[&str]) -> String {
        let names = BTreeSet::from_iter(debian_packages.iter().map(|name| {
            let mut renamed = self.renamed.iter().chain(&UPSTREAM_NAMES);
            renamed.find(|it| it.0 == *name).map_or(*name, |it| it.1)
        }));
        let names = Vec::from_iter(names).join(" ");
        format!("sudo {} {} {names}", self.program, self.arguments)
    }
}

/// Returns the command that installs the equivalents of `debian_packages`, or `None` if this machine
/// has none of the known package managers.
pub fn install_line(debian_packages: &[&str]) -> Option<String> {
    let manager = (MANAGERS.iter()).find(|it| command::find_program(it.program).is_some())?;
    Some(manager.install_line(debian_packages))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn install_line_names_each_package_once_as_its_distribution_does() {
        let packages = ["ethtool", "iproute2", "mount", "util-linux", "rpm"];
        assert_eq!(
            MANAGERS.map(|it| it.install_line(&packages)),
            [
                "sudo dnf install ethtool iproute iproute-tc rpm-build util-linux",
                "sudo pacman -S --needed ethtool iproute2 rpm-tools util-linux",
                "sudo zypper install ethtool iproute2 rpm-build util-linux",
            ]
        );
    }
}
