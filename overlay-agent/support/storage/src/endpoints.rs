//! Stores this node's endpoints so that a restarted agent can take them over. The file is in the
//! run directory, so a reboot clears it along with the endpoints' devices.

use std::path::Path;

use overlay_cluster::names::Labels;
use overlay_dataplane::{
    desired::{self, Exposure, LocalEndpoint},
    file::schema::{Destination, Mac, Netns, Prefix, Route},
};
use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{StateError, atomic_file};

const FILE_NAME: &str = "endpoints.json";
const REMEDY: &str = "remove the file and attach the endpoints again";

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EndpointFileEntry {
    vni: u32,
    name: String,
    netns: Netns,
    interface: String,
    mac: Mac,
    addresses: Vec<Prefix>,
    #[serde(default)]
    routes: Vec<Route>,
    /// Omitted if empty, so that release 0.3 can still read the file.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    labels: Labels,
    #[serde(default, skip_serializing_if = "Exposure::is_empty")]
    exposed: Exposure,
}

impl From<&LocalEndpoint> for EndpointFileEntry {
    fn from(endpoint: &LocalEndpoint) -> Self {
        Self {
            vni: endpoint.vni.get(),
            name: endpoint.name.clone(),
            netns: Netns(endpoint.netns.clone()),
            interface: endpoint.interface.clone(),
            mac: Mac(endpoint.mac),
            addresses: endpoint
                .addresses
                .iter()
                .map(|&(ip, prefix_length)| Prefix { ip, prefix_length })
                .collect(),
            routes: endpoint.routes.iter().copied().map(Into::into).collect(),
            labels: endpoint.labels.clone(),
            exposed: endpoint.exposed.clone(),
        }
    }
}

impl EndpointFileEntry {
    fn into_endpoint(self) -> Result<LocalEndpoint, String> {
        let routes = self.routes.into_iter().map(|route| match route.to {
            Destination::Network(to) => Ok(desired::Route {
                to: (to.ip, to.prefix_length),
                via: route.via,
                kind: route.kind,
            }),
            Destination::Default => Err("a route has no address family".to_owned()),
        });
        Ok(LocalEndpoint {
            vni: Vni::new(self.vni).map_err(|error| error.to_string())?,
            name: self.name,
            netns: self.netns.0,
            interface: self.interface,
            mac: self.mac.0,
            addresses: self
                .addresses
                .into_iter()
                .map(|address| (address.ip, address.prefix_length))
                .collect(),
            routes: routes.collect::<Result<_, _>>()?,
            labels: self.labels,
            exposed: self.exposed,
        })
    }
}

/// Writes an endpoint into another file, with `#[serde(with)]`.
pub fn serialize<S: Serializer>(endpoint: &LocalEndpoint, output: S) -> Result<S::Ok, S::Error> {
    EndpointFileEntry::from(endpoint).serialize(output)
}

/// Reads an endpoint that [`serialize`] has written.
pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<LocalEndpoint, D::Error> {
    let entry = EndpointFileEntry::deserialize(input)?;
    entry.into_endpoint().map_err(de::Error::custom)
}

/// Reads the endpoints that a previous agent saved. A missing file has no endpoints.
pub fn read(run_dir: &Path) -> Result<Vec<LocalEndpoint>, StateError> {
    let path = run_dir.join(FILE_NAME);
    let stored: Vec<EndpointFileEntry> = atomic_file::read_json(&path, REMEDY)?.unwrap_or_default();
    let damaged = |reason: String| StateError::content(&path, reason, REMEDY);
    stored
        .into_iter()
        .map(|stored| stored.into_endpoint().map_err(damaged))
        .collect()
}

pub fn write<'a>(
    run_dir: &Path,
    endpoints: impl Iterator<Item = &'a LocalEndpoint>,
) -> Result<(), StateError> {
    let path = run_dir.join(FILE_NAME);
    let stored: Vec<EndpointFileEntry> = endpoints.map(Into::into).collect();
    atomic_file::replace_json(&path, &stored)
}

pub fn remove(run_dir: &Path) -> Result<(), StateError> {
    atomic_file::remove(&run_dir.join(FILE_NAME))
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::testing;
    use overlay_policy::{EndpointIdentity, Identity};

    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn endpoints_round_trip_and_corrupt_file_is_reported() {
        let directory = Directory::new();
        assert_eq!(read(directory.path()).unwrap(), []);
        let mut endpoints = vec![testing::local(4096, 1), testing::local(4097, 2)];
        endpoints[0].routes = vec![testing::route(4096, Some(3)), testing::route(4097, None)];
        endpoints[1].netns = desired::NetnsRef::Pid(7);
        endpoints[1].labels = Labels::new([("a".into(), "b".into())].into()).unwrap();
        endpoints[0].exposed.identity = EndpointIdentity::Pending;
        let identity = Identity::from_labels([("app", "db"), ("note", "stored as a hash")]);
        endpoints[1].exposed.identity = EndpointIdentity::Known(identity);
        write(directory.path(), endpoints.iter()).unwrap();
        assert_eq!(read(directory.path()).unwrap(), endpoints);
        std::fs::write(directory.path().join(FILE_NAME), "[{}]").unwrap();
        let error = read(directory.path()).unwrap_err().to_string();
        assert!(
            error.contains(FILE_NAME) && error.contains("attach"),
            "{error}"
        );
        remove(directory.path()).unwrap();
        assert_eq!(read(directory.path()).unwrap(), []);
    }
}
