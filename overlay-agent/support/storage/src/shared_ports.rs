//! Stores the VXLAN UDP ports that the overlay shares with other software on this host.

use std::path::{Path, PathBuf};

use super::{StateError, atomic_file};

const FILE_NAME: &str = "shared-ports";

#[derive(Debug)]
pub struct SharedPorts {
    path: PathBuf,
}

impl SharedPorts {
    pub fn new(state_dir: &Path) -> Self {
        Self {
            path: state_dir.join(FILE_NAME),
        }
    }

    /// Reads the file, which has one port per line. Invalid lines are harmless and are ignored.
    pub fn read(&self) -> Result<Vec<u16>, StateError> {
        let text = atomic_file::read(&self.path)?.unwrap_or_default();
        Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
    }

    pub fn contains(&self, port: u16) -> Result<bool, StateError> {
        Ok(self.read()?.contains(&port))
    }

    pub fn add(&self, port: u16) -> Result<(), StateError> {
        let mut ports = self.read()?;
        if ports.contains(&port) {
            return Ok(());
        }
        ports.push(port);
        let lines = ports.iter().map(|port| format!("{port}\n"));
        atomic_file::replace(&self.path, lines.collect::<String>().as_bytes())
    }

    pub fn clear(&self) -> Result<(), StateError> {
        atomic_file::remove(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn shared_vxlan_ports_persist_until_cleared() {
        let directory = Directory::new();
        let ports = || SharedPorts::new(directory.path());
        assert!(!ports().contains(4789).unwrap());
        for port in [4789, 8472, 4789] {
            ports().add(port).unwrap();
        }
        assert!(ports().contains(4789).unwrap() && ports().contains(8472).unwrap());
        assert!(!ports().contains(4790).unwrap());
        ports().clear().unwrap();
        ports().clear().unwrap();
        assert!(!ports().contains(4789).unwrap());
    }
}
