//! The published ports of services, which the routing mesh opens on the nodes: the nodes that open
//! them, the service ports that they expose, and their validation on the leader.

use std::collections::BTreeSet;

use overlay_cluster::{
    names::Labels,
    replicated::{
        row_error::{MAX_PORTS, RowWriteError, ServiceError},
        state::ClusterState,
    },
    rows::log::RowWrite,
};
use overlay_primitives::address::{
    port::{Protocol, PublishedPort},
    service_port::ServicePort,
};

use super::{
    index::ServiceIndex,
    row::{ClusterService, ServiceAttributes},
};

impl ServiceAttributes {
    /// Whether a node with these labels opens at least one port for the service.
    pub fn is_published_on(&self, node_labels: &Labels) -> bool {
        let mut required = self.publish_on.iter();
        !self.published.is_empty()
            && required.all(|(key, value)| node_labels.get(key) == Some(value))
    }

    /// Returns the parts of the service's ports that external clients can reach.
    pub fn published_service_ports(&self) -> Vec<ServicePort> {
        let published = self.published.iter();
        let ports: BTreeSet<_> = published.flat_map(|it| self.ports_behind(it)).collect();
        ports.into_iter().collect()
    }

    /// Returns the parts of the service's ports to which `published` is forwarded.
    fn ports_behind(&self, published: &PublishedPort) -> Vec<ServicePort> {
        if self.ports.is_empty() {
            return vec![ServicePort {
                port: published.endpoint,
                protocol: published.protocol,
                target: published.endpoint,
                count: published.count,
            }];
        }
        let ports = self.ports.iter();
        ports
            .filter(|port| port.protocol == published.protocol)
            .filter_map(|port| port.restricted_to(published.endpoint_ports()))
            .collect()
    }

    /// Checks that the published ports do not overlap, and that each is forwarded to a port and an
    /// IP family of the service. The family is not checked while the service has no addresses.
    pub fn check_published(&self) -> Result<(), ServiceError> {
        if self.published.len() > MAX_PORTS {
            return Err(ServiceError::TooManyPublished(self.published.len()));
        }
        for &port in &self.published {
            let mut earlier = self.published.range(..port);
            if let Some(&other) = earlier.find(|other| other.overlaps(&port)) {
                return Err(ServiceError::PublishedTwice { port, other });
            }
            let behind = self.ports_behind(&port);
            let covered: usize = behind.iter().map(|it| usize::from(it.count.get())).sum();
            if covered < port.count.get().into() {
                let service_port = format!("{}/{}", port.endpoint_ports(), port.protocol);
                return Err(ServiceError::NotServicePort { port, service_port });
            }
            if !self.addresses.is_empty() && !self.addresses.iter().any(|it| port.serves(*it)) {
                return Err(ServiceError::PublishedFamily(port));
            }
        }
        Ok(())
    }

    /// Whether a node can have the labels that both services require.
    pub fn can_share_node(&self, other: &Self) -> bool {
        let mut required = self.publish_on.iter();
        required.all(|(key, value)| other.publish_on.get(key).is_none_or(|it| it == value))
    }
}

/// Validates the published ports of the services in a row write.
pub fn check_write(
    log: &ClusterState,
    index: &ServiceIndex,
    write: &RowWrite,
) -> Result<(), RowWriteError> {
    let written = write.rows.iter();
    let written = written.filter_map(|(key, row)| ClusterService::from_row(key, &row.as_ref()?.1));
    check_services(log, index, &written.collect::<Vec<_>>())
}

/// Validates the published ports of new or changed `services` against each other, the cluster's
/// other services, and the nodes' own ports. `index` must be that of the rows in `log`.
pub fn check_services(
    log: &ClusterState,
    index: &ServiceIndex,
    services: &[ClusterService],
) -> Result<(), RowWriteError> {
    if services.iter().all(|it| it.attributes.published.is_empty()) {
        return Ok(());
    }
    let is_same = |one: &ClusterService, other: &ClusterService| {
        (one.network, &one.name) == (other.network, &other.name)
    };
    let (replaced, mut others): (Vec<_>, Vec<_>) = index
        .published()
        .partition(|it| services.iter().any(|new| is_same(it, new)));
    for service in services {
        service.attributes.check_published()?;
        let before = replaced.iter().find(|it| is_same(it, service));
        // Only added ports are checked against the nodes' ports. A node that later joined with a
        // published port as its control port would otherwise block every change to the service.
        let added = service.attributes.published.iter();
        for port in
            added.filter(|it| before.is_none_or(|old| !old.attributes.published.contains(it)))
        {
            check_cluster_ports(log, port)?;
        }
        for other in &others {
            check_conflict(log, service, other)?;
        }
        others.push(service);
    }
    Ok(())
}

/// Rejects a single port that the overlay itself uses. A range is accepted, because each node
/// exempts its own ports from it.
fn check_cluster_ports(log: &ClusterState, port: &PublishedPort) -> Result<(), ServiceError> {
    let (settings, number) = (log.settings(), port.host.get());
    let is_tunnel = port.protocol == Protocol::Udp
        && (number == settings.port || Some(number) == settings.esp_in_udp_port);
    let mut members = log.member_list().iter().filter(|(_, it)| it.is_present());
    let is_control = members.any(|(_, member)| member.contact.control.port() == number);
    match port.host_ports().is_single() && (is_tunnel || is_control) {
        true => Err(ServiceError::PublishedClusterPort(*port)),
        false => Ok(()),
    }
}

fn check_conflict(
    log: &ClusterState,
    service: &ClusterService,
    holder: &ClusterService,
) -> Result<(), ServiceError> {
    if !service.attributes.can_share_node(&holder.attributes) {
        return Ok(());
    }
    for &port in &service.attributes.published {
        let mut held = holder.attributes.published.iter();
        if let Some(&other) = held.find(|other| other.overlaps(&port)) {
            let network = log.networks().get(holder.network);
            return Err(ServiceError::PublishedTaken {
                port,
                other,
                service: holder.name.clone(),
                network: network
                    .map_or_else(|_| holder.network.to_string(), |it| it.name.to_string()),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(ports: &[&str], published: &[&str]) -> ServiceAttributes {
        ServiceAttributes {
            addresses: vec![[10, 0, 9, 9].into()],
            ports: ports.iter().map(|it| it.parse().unwrap()).collect(),
            published: published.iter().map(|it| it.parse().unwrap()).collect(),
            ..ServiceAttributes::default()
        }
    }

    #[test]
    fn only_published_parts_of_service_ports_are_exposed() {
        let exposed = |ports, published| {
            let service = service(ports, published);
            service.check_published().unwrap();
            let exposed = service.published_service_ports();
            let exposed: Vec<_> = exposed.iter().map(ToString::to_string).collect();
            exposed.join(" ")
        };
        assert_eq!(exposed(&[], &["8000:80", "8001:80"]), "80:80/tcp");
        assert_eq!(
            exposed(&["80:8080", "80:53/udp", "81"], &["8000:80"]),
            "80:8080/tcp"
        );
        assert_eq!(
            exposed(&["10-19:110-119", "20"], &["1-3:18-20"]),
            "18-19:118-119/tcp 20:20/tcp"
        );
    }

    #[test]
    fn invalid_published_ports_of_a_service_are_rejected() {
        for (published, reason) in [
            (&["8000:8080"][..], "8080/tcp is not a port of the service"),
            (&["8000:80/udp"], "80/udp is not a port of the service"),
            (&["8000-8002:80-82"], "80-82/tcp is not a port"),
            (&["8000:80", "127.0.0.1:8000:81"], "overlap"),
            (&["[::]:8000:80"], "IP family"),
        ] {
            let error = service(&["80:8080", "81"], published).check_published();
            let error = error.unwrap_err().to_string();
            assert!(error.contains(reason), "{published:?}: {error}");
        }
    }
}
