//! The marks by which the overlay recognizes its objects in Docker, without I/O.
//!
//! Docker applies the filters of a listing only to some objects. For example, a swarm manager appends
//! all CSI volumes to every list of volumes (`getVolumesList` in moby's volume router).

use std::{collections::BTreeSet, fmt};

use ipnet::IpNet;
use overlay_primitives::ownership::{Owned, Ownership};

use super::{
    ContainerDetails, DockerNetwork, SHORT_ID_LEN,
    follow_queries::{SwarmConfig, Volume},
    plugin::{CANDIDATE, ENTRYPOINT, InstalledPlugin},
    swarm_queries::SwarmService,
};
use crate::protocol::{DRIVER, DockerId, PLUGIN, is_own_driver};

/// The label of the services and volumes that carry messages. Its value is `true`.
pub const MESSAGE_LABEL: &str = "overlay.swarm-message";
/// The start of the name of those services and volumes. A hexadecimal fingerprint follows it.
pub const MESSAGE_PREFIX: &str = "ovl-message-";
/// The label of the configs that hold a record. Its value is the kind in their [`RecordName`].
pub const RECORD_LABEL: &str = "overlay.swarm-record";
pub const RECORD_PREFIX: &str = "ovl-";
/// The label of a network that only reserves a subnet. Its value is that subnet.
pub const RESERVED_SUBNET_LABEL: &str = "overlay.reserved";
/// The label with the owner of a reservation. The owner is the ID of a cluster, which `/` and the ID
/// of a node follow if the subnet is one of that node's routes.
pub const OWNER_LABEL: &str = "overlay.reserved-for";

/// Returns the `objects` that pass their ownership check.
pub fn owned<'a, T>(
    objects: impl IntoIterator<Item = T>,
    evidence: T::Evidence<'a>,
) -> Vec<Owned<T>>
where
    T: Ownership<Evidence<'a>: Copy>,
{
    let checked = objects.into_iter().map(|it| Owned::check(it, evidence));
    checked.filter_map(Result::ok).collect()
}

/// A user's copy of an object keeps the labels, so the name must match too.
fn is_message(name: &str, label: Option<&str>) -> bool {
    let fingerprint = name.strip_prefix(MESSAGE_PREFIX).unwrap_or_default();
    label == Some("true")
        && !fingerprint.is_empty()
        && fingerprint.bytes().all(|it| it.is_ascii_hexdigit())
}

impl Ownership for Volume {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        let label = self.labels.get(MESSAGE_LABEL).map(|it| it.expose());
        self.driver == "local" && self.scope == "local" && is_message(&self.name, label)
    }
}

impl Ownership for SwarmService {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        let label = self.spec.labels.get(MESSAGE_LABEL).map(String::as_str);
        !self.id.is_empty() && is_message(&self.spec.name, label)
    }
}

/// The name of a config that holds one part of a record: `ovl-KIND-GENERATION-PART`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordName<'a> {
    pub kind: &'a str,
    pub generation: u64,
    pub part: u64,
}

impl<'a> RecordName<'a> {
    pub fn parse(name: &'a str) -> Option<Self> {
        let mut words = name.strip_prefix(RECORD_PREFIX)?.split('-');
        let parsed = Self {
            kind: words.next()?,
            generation: words.next()?.parse().ok()?,
            part: words.next()?.parse().ok()?,
        };
        (parsed.to_string() == name).then_some(parsed)
    }
}

impl fmt::Display for RecordName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            generation,
            part,
        } = self;
        write!(f, "{RECORD_PREFIX}{kind}-{generation}-{part}")
    }
}

impl Ownership for SwarmConfig {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        let label = self.spec.labels.get(RECORD_LABEL);
        RecordName::parse(&self.spec.name)
            .is_some_and(|name| label.is_some_and(|it| it == name.kind))
    }
}

pub fn reservation_name(subnet: IpNet) -> String {
    let subnet = subnet.to_string().replace(['.', '/'], "-");
    format!("{DRIVER}-reserved-{subnet}")
}

/// Returns the subnet that `network` reserves for any owner.
pub fn any_reserved_subnet(network: &DockerNetwork) -> Option<IpNet> {
    let subnet = network.labels.get(RESERVED_SUBNET_LABEL)?.parse().ok()?;
    let has_owner = network.labels.contains_key(OWNER_LABEL);
    (has_owner && network.name == reservation_name(subnet)).then_some(subnet)
}

/// Returns the subnet that `network` reserves for `owner`, if it is such a reservation.
pub fn reserved_subnet(network: &DockerNetwork, owner: &str) -> Option<IpNet> {
    let is_own = network.labels.get(OWNER_LABEL)? == owner;
    any_reserved_subnet(network).filter(|_| is_own)
}

/// The reason for which a caller may remove a network.
#[derive(Debug, Clone, Copy)]
pub enum NetworkMark<'a> {
    /// The network has the overlay's driver.
    Driver,
    /// The network reserves a subnet for the cluster with this ID, or for one of its nodes.
    ReservationOf(&'a str),
    /// The network reserves a subnet for any cluster. Only an uninstallation may use this mark.
    AnyReservation,
}

impl Ownership for DockerNetwork {
    type Evidence<'a> = NetworkMark<'a>;

    fn is_ours(&self, mark: NetworkMark<'_>) -> bool {
        match mark {
            NetworkMark::Driver => is_own_driver(&self.driver),
            NetworkMark::ReservationOf(cluster) => {
                let owner = self.labels.get(OWNER_LABEL);
                any_reserved_subnet(self).is_some()
                    && owner.and_then(|it| it.split('/').next()) == Some(cluster)
            }
            NetworkMark::AnyReservation => any_reserved_subnet(self).is_some(),
        }
    }
}

/// Returns the network `id`, if it is among `networks` and has `mark`.
pub fn owned_network(
    networks: &[DockerNetwork],
    id: &DockerId,
    mark: NetworkMark<'_>,
) -> Option<Owned<DockerNetwork>> {
    let network = networks.iter().find(|it| it.id == *id)?;
    Owned::check(network.clone(), mark).ok()
}

/// The agent starts a container only if that container is in one of the overlay's networks.
impl Ownership for ContainerDetails {
    /// The names and IDs of those networks.
    type Evidence<'a> = &'a BTreeSet<String>;

    fn is_ours(&self, networks: &BTreeSet<String>) -> bool {
        let mut joined = self.network_settings.networks.iter();
        joined.any(|(key, network)| {
            // Until the container has started, the key is the user's argument of `--network`.
            let is_short_id =
                key.len() >= SHORT_ID_LEN && key.bytes().all(|it| it.is_ascii_alphanumeric());
            networks.contains(key)
                || networks.contains(&network.network)
                || (is_short_id && networks.iter().any(|it| it.starts_with(key)))
        })
    }
}

impl Ownership for InstalledPlugin {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        [PLUGIN, CANDIDATE].contains(&self.name.as_str()) && self.config.entrypoint == ENTRYPOINT
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;
    use crate::client::tolerant;

    /// Asserts that `object` is ours, and that each of the `changes` makes it foreign. A change is a
    /// JSON pointer with a new value.
    fn assert_marks<'a, T>(object: &Value, evidence: T::Evidence<'a>, changes: &[(&str, Value)])
    where
        T: DeserializeOwned + Ownership<Evidence<'a>: Copy>,
    {
        let is_ours = |it: &Value| tolerant::parse::<T>(it).unwrap().is_ours(evidence);
        assert!(is_ours(object), "{object}");
        for (pointer, value) in changes {
            let mut changed = object.clone();
            *changed.pointer_mut(pointer).unwrap() = value.clone();
            assert!(!is_ours(&changed), "{changed}");
        }
    }

    #[test]
    fn volume_needs_the_label_the_name_and_the_local_driver() {
        let volume = json!({
            "Name": "ovl-message-0123456789ab", "Driver": "local", "Scope": "local",
            "Labels": {"overlay.swarm-message": "true"},
        });
        let changes = [
            ("/Name", json!("db-data")),
            ("/Name", json!("ovl-message-")),
            ("/Name", json!("ovl-message-0123456789ab-copy")),
            ("/Driver", json!("disks:latest")),
            ("/Scope", json!("global")),
            ("/Labels", json!({"team": "shop"})),
            ("/Labels", json!(null)),
            ("/Labels/overlay.swarm-message", json!("false")),
        ];
        assert_marks::<Volume>(&volume, (), &changes);
    }

    #[test]
    fn service_needs_the_label_and_the_name() {
        let labels = json!({"overlay.swarm-message": "true"});
        let service = json!({"ID": "s", "Spec": {"Name": "ovl-message-0a", "Labels": labels}});
        let changes = [
            ("/ID", json!(null)),
            ("/Spec", json!(null)),
            ("/Spec/Name", json!("ovl-message-broker")),
            ("/Spec/Labels", json!(null)),
        ];
        assert_marks::<SwarmService>(&service, (), &changes);
    }

    #[test]
    fn config_needs_a_label_that_matches_its_name() {
        let labels = json!({"overlay.swarm-record": "state"});
        let config = json!({"ID": "c", "Spec": {"Name": "ovl-state-12-0", "Labels": labels}});
        let changes = [
            ("/Spec/Name", json!("copy-of-ovl-state-12-0")),
            ("/Spec/Name", json!("ovl-state-12-0-1")),
            ("/Spec/Name", json!("ovl-state-012-0")),
            ("/Spec/Name", json!("ovl-cluster-12-0")),
            ("/Spec/Labels", json!(null)),
            ("/Spec", json!(7)),
        ];
        assert_marks::<SwarmConfig>(&config, (), &changes);
    }

    #[test]
    fn network_needs_the_driver_or_all_marks_of_a_reservation() {
        for driver in ["ovl", "ovl:latest"] {
            let network = json!({"Id": "0b", "Name": "blue", "Driver": driver});
            let others = [
                "overlay",
                "ovl:v2",
                "ovl:5000/net:latest",
                "acme/ovl:latest",
            ];
            let changes = others.map(|it| ("/Driver", json!(it)));
            assert_marks::<DockerNetwork>(&network, NetworkMark::Driver, &changes);
        }
        let labels = json!({"overlay.reserved": "10.0.1.0/24", "overlay.reserved-for": "c1/n1"});
        let network = json!({"Id": "0b", "Name": "ovl-reserved-10-0-1-0-24", "Labels": labels});
        let changes = [
            ("/Labels/overlay.reserved-for", json!("c12")),
            ("/Labels/overlay.reserved-for", json!(null)),
            ("/Labels/overlay.reserved", json!("true")),
            ("/Name", json!("lab")),
        ];
        assert_marks::<DockerNetwork>(&network, NetworkMark::ReservationOf("c1"), &changes);
        assert_marks::<DockerNetwork>(&network, NetworkMark::AnyReservation, &changes[1..]);
    }

    #[test]
    fn container_needs_a_network_of_the_overlay() {
        let networks = BTreeSet::from(["blue", "0123456789abcdef"].map(String::from));
        for joined in [
            json!({"blue": {}}),
            json!({"0123456789ab": {}}),
            json!({"green": {"NetworkID": "0123456789abcdef"}}),
        ] {
            let container = json!({"Id": "1", "NetworkSettings": {"Networks": joined}});
            let others = [json!(null), json!({"bridge": {}}), json!({"0": {}})];
            let changes = others.map(|it| ("/NetworkSettings/Networks", it));
            assert_marks::<ContainerDetails>(&container, &networks, &changes);
        }
    }

    #[test]
    fn plugin_needs_the_name_and_the_command() {
        let config = json!({"Entrypoint": ["/overlay", "docker", "relay"]});
        let plugin = json!({"Id": "1", "Name": "ovl:latest", "Config": config});
        let changes = [
            ("/Name", json!("ovl:backup")),
            ("/Config/Entrypoint", json!(["/ovl"])),
            ("/Config/Entrypoint", json!(null)),
            ("/Config", json!(null)),
        ];
        assert_marks::<InstalledPlugin>(&plugin, (), &changes);
    }
}
