//! Stores the IP addresses that are reserved on this node. Unlike endpoints, reservations survive a
//! reboot.

use std::{net::IpAddr, path::Path};

use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::reservation::Reservation;
use overlay_endpoint::host::HostOptions;
use serde::{Deserialize, Serialize};

use super::{FORMAT_VERSION, StateError, atomic_file, check_format};

const REMEDY: &str = "remove the file and reserve the addresses again";

#[derive(Debug, Serialize, Deserialize)]
struct ReservationsFile {
    format: u32,
    reservations: Vec<StoredReservation>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredReservation {
    vni: u32,
    address: IpAddr,
    owner: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host: Option<HostOptions>,
}

/// Reads the stored reservations. A missing file has no reservations.
pub fn read(path: &Path) -> Result<Vec<Reservation>, StateError> {
    let Some(file) = atomic_file::read_json::<ReservationsFile>(path, REMEDY)? else {
        return Ok(Vec::new());
    };
    check_format(path, file.format, REMEDY)?;
    let reservations = file.reservations.into_iter().map(|stored| {
        Ok(Reservation {
            vni: Vni::new(stored.vni).map_err(|error| StateError::content(path, error, REMEDY))?,
            address: stored.address,
            owner: stored.owner,
            host: stored.host.unwrap_or_default(),
        })
    });
    reservations.collect()
}

pub fn write(path: &Path, reservations: &[Reservation]) -> Result<(), StateError> {
    let stored = reservations.iter().map(|it| StoredReservation {
        vni: it.vni.get(),
        address: it.address,
        owner: it.owner.clone(),
        host: Some(it.host.clone()).filter(|it| *it != HostOptions::default()),
    });
    let file = ReservationsFile {
        format: FORMAT_VERSION,
        reservations: stored.collect(),
    };
    atomic_file::replace_json(path, &file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn reservations_round_trip_and_unreadable_file_is_reported() {
        let directory = Directory::new();
        let path = directory.path().join("reservations.json");
        assert_eq!(read(&path).unwrap(), []);
        let stored = Reservation {
            vni: Vni::new(4096).unwrap(),
            address: [10, 0, 9, 7].into(),
            owner: "docker \"a\"\u{202e}".into(),
            host: HostOptions {
                dns: true,
                ..HostOptions::default()
            },
        };
        write(&path, std::slice::from_ref(&stored)).unwrap();
        assert_eq!(read(&path).unwrap(), [stored]);
        for (text, expected) in [
            (r#"{"format":2,"reservations":[]}"#, "later release"),
            ("[", "reserve the addresses"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = read(&path).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
