//! Stores the host's `unreachable` routes, so that they can be restored at boot without the agent.
//!
//! The file has one route per line: the destination and, for a fallback route, a subnet of the
//! network that the route belongs to. The format is public, because
//! `docs/examples/overlay-routes.service` parses it in a shell script. The file holds no secrets,
//! so autolock does not encrypt it.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use ipnet::IpNet;

use super::{StateError, atomic_file};

const FILE_NAME: &str = "unreachable-routes";

/// The parsed content of the `unreachable-routes` file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StoredRoutes {
    /// The route destinations, each with its
    /// [`via_subnet`](overlay_dataplane::objects::UnreachableState::via_subnet).
    pub routes: BTreeMap<IpNet, Option<IpNet>>,
    /// The 1-based numbers of the lines that are not valid routes. These lines are skipped.
    pub invalid_lines: Vec<usize>,
}

pub fn path(state_dir: &Path) -> PathBuf {
    state_dir.join(FILE_NAME)
}

/// Reads the file. A missing file has no routes.
pub fn read(state_dir: &Path) -> Result<StoredRoutes, StateError> {
    let path = path(state_dir);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read.map_err(StateError::io("read", path))?,
    };
    let mut stored = StoredRoutes::default();
    for (number, line) in (1..).zip(String::from_utf8_lossy(&bytes).lines()) {
        let mut subnets = line.split_whitespace().map(parse_subnet);
        match subnets.next() {
            Some(Some(to)) => stored.routes.extend([(to, subnets.next().flatten())]),
            Some(None) => stored.invalid_lines.push(number),
            None => {}
        }
    }
    Ok(stored)
}

/// Parses a route destination. Rejects prefixes with host bits, as the kernel does, and default
/// routes, which the agent never installs.
fn parse_subnet(word: &str) -> Option<IpNet> {
    let subnet: IpNet = word.parse().ok()?;
    (subnet == subnet.trunc() && subnet.prefix_len() > 0).then_some(subnet)
}

/// Replaces the file, or removes it if there are no routes.
pub fn write(state_dir: &Path, routes: &BTreeMap<IpNet, Option<IpNet>>) -> Result<(), StateError> {
    if routes.is_empty() {
        return atomic_file::remove(&path(state_dir));
    }
    let lines = routes.iter().map(|(to, through)| match through {
        Some(network) => format!("{to} {network}\n"),
        None => format!("{to}\n"),
    });
    atomic_file::replace(&path(state_dir), lines.collect::<String>().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn invalid_line_in_unreachable_routes_file_does_not_affect_other_routes() {
        let directory = Directory::new();
        let state = directory.path();
        let text = b"10.0.9.0/24\n\xff\0\n\n10.0.9.1/24\n::/0\n fd00:20::/64\t10.0.9.0/24\r\n";
        fs::write(path(state), text).unwrap();
        let stored = read(state).unwrap();
        assert_eq!(stored.invalid_lines, [2, 4, 5]);
        write(state, &stored.routes).unwrap();
        let written = fs::read_to_string(path(state)).unwrap();
        assert_eq!(written, "10.0.9.0/24\nfd00:20::/64 10.0.9.0/24\n");
        assert_eq!(read(state).unwrap().routes, stored.routes);

        write(state, &BTreeMap::new()).unwrap();
        assert!(!path(state).exists());
        assert_eq!(read(state).unwrap(), StoredRoutes::default());
    }
}
