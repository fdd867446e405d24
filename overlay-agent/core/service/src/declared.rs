//! The published ports that a network declares with its options `publish` and `publish-on`. They are
//! stored as network labels until the managers have created the network's services.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::names::Labels;
use overlay_primitives::address::port::PublishedPort;

use super::{admission, row::ServiceAttributes};

const PORTS_LABEL: &str = "overlay.publish";
const NODES_LABEL: &str = "overlay.publish-on";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeclaredPorts {
    /// The published ports, by the name of their service.
    pub services: BTreeMap<String, BTreeSet<PublishedPort>>,
    /// The labels that a node must have to open the ports.
    pub publish_on: Labels,
}

impl DeclaredPorts {
    /// The keys of the network labels that store the declaration.
    pub const LABELS: [&str; 2] = [PORTS_LABEL, NODES_LABEL];

    /// Parses the values of the options `publish` (`SERVICE:[ADDR:]HOST:PORT[/udp],…`) and
    /// `publish-on` (`KEY=VALUE,…`).
    pub fn parse(ports: Option<&str>, nodes: Option<&str>) -> Result<Self, String> {
        let mut declared = Self::default();
        for entry in entries(ports) {
            let (service, port) = parse_entry(entry).map_err(|reason| {
                format!(
                    "entry `{}` of option `publish`: {reason}",
                    entry.escape_debug()
                )
            })?;
            declared.services.entry(service).or_default().insert(port);
        }
        if nodes.is_some() && ports.is_none() {
            return Err("option `publish-on` needs option `publish`: add \
                        publish=SERVICE:HOST_PORT:PORT"
                .into());
        }
        let labels = entries(nodes).map(|it| it.split_once('=').unwrap_or((it, "")));
        let labels = labels.map(|(key, value)| (key.to_owned(), value.trim().to_owned()));
        declared.publish_on = Labels::new(labels.collect())
            .map_err(|error| format!("option `publish-on`: {error}"))?;
        let mut labels = declared.to_labels();
        if labels.any(|(_, value)| value.len() > Labels::MAX_VALUE) {
            return Err(format!(
                "option `publish` or `publish-on` is longer than {} characters: use port ranges, \
                 or add the remaining ports with `overlay service update --publish-add`",
                Labels::MAX_VALUE
            ));
        }
        Ok(declared)
    }

    pub fn from_labels(labels: &Labels) -> Result<Self, String> {
        Self::parse(labels.get(PORTS_LABEL), labels.get(NODES_LABEL))
    }

    /// Returns the network labels that store the declaration.
    pub fn to_labels(&self) -> impl Iterator<Item = (String, String)> + use<> {
        let ports = self.services.iter().flat_map(|(service, ports)| {
            let texts = ports.iter().map(move |port| format!("{service}:{port}"));
            texts.map(|text| text.trim_end_matches("/tcp").to_owned())
        });
        let nodes = self.publish_on.iter();
        let nodes = nodes.map(|(key, value)| format!("{key}={value}"));
        let values: [Vec<_>; 2] = [ports.collect(), nodes.collect()];
        let labels = Self::LABELS.into_iter().zip(values);
        labels
            .filter(|(_, entries)| !entries.is_empty())
            .map(|(key, entries)| (key.to_owned(), entries.join(",")))
    }

    /// Returns the attributes of the declared service `name`, without its addresses.
    pub fn attributes(&self, name: &str) -> ServiceAttributes {
        let Some(published) = self.services.get(name) else {
            return ServiceAttributes::default();
        };
        ServiceAttributes {
            published: published.clone(),
            publish_on: self.publish_on.clone(),
            ..ServiceAttributes::default()
        }
    }
}

fn entries(list: Option<&str>) -> impl Iterator<Item = &str> {
    list.into_iter().flat_map(|it| it.split(',')).map(str::trim)
}

fn parse_entry(entry: &str) -> Result<(String, PublishedPort), String> {
    // An entry that is a published port by itself lacks the service's name.
    let parts = entry.split_once(':');
    let Some((service, port)) = parts.filter(|_| entry.parse::<PublishedPort>().is_err()) else {
        return Err("write SERVICE:[ADDR:]HOST_PORT:PORT[/udp], such as web:8000:80".into());
    };
    let service = admission::normalize_name(service).map_err(|error| error.to_string())?;
    let port = port.parse::<PublishedPort>();
    Ok((service, port.map_err(|error| error.to_string())?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn publish_option_needs_a_service_name_and_valid_ports() {
        for (ports, nodes, reason) in [
            (Some("8000:80"), None, "such as web:8000:80"),
            (Some(""), None, "such as web:8000:80"),
            (Some("web:8000"), None, "not a valid published port"),
            (Some("w b:8000:80"), None, "not a valid service name"),
            (None, Some("edge=yes"), "needs option `publish`"),
            (Some("web:8000:80"), Some("=yes"), "option `publish-on`"),
        ] {
            let error = DeclaredPorts::parse(ports, nodes).unwrap_err();
            assert!(error.contains(reason), "{ports:?} {nodes:?}: {error}");
        }
    }

    proptest! {
        #[test]
        fn declared_ports_round_trip_through_network_labels(
            ports in r"([a-cA]{1,3}:(192\.0\.2\.1:|\[fd00::1\]:)?[1-9]{1,4}:[1-9]{1,4}(/udp|/tcp)?, ?){0,2}web:1-9:11-19",
            nodes in proptest::option::of("[a-c]{1,3}(=[a-c=]{0,3})?"),
        ) {
            let declared = DeclaredPorts::parse(Some(&ports), nodes.as_deref()).unwrap();
            let labels = Labels::new(declared.to_labels().collect()).unwrap();
            prop_assert_eq!(DeclaredPorts::from_labels(&labels), Ok(declared));
        }
    }
}
