//! Validates the published ports and owned subnets of an attach request against the network and
//! this node's other endpoints.

use ipnet::IpNet;
use overlay_cluster::{
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    replicated::{
        row_error::{MAX_OWNED_SUBNETS, OwnedSubnetError},
        view::ClusterView,
    },
};
use overlay_primitives::{
    address::{
        family::{Family, nets_overlap},
        port::{MAX_PORTS, PublishedPort},
    },
    diagnostic::REMEDY,
};
use overlay_service::index::ServiceIndex;

use super::{EndpointRequest, LocalEndpoints};
use crate::owned;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExposureError {
    #[error(
        "network {0} has no gateway, so it cannot be reached from hosts or through published \
         ports{REMEDY}run `overlay network update --opt gateway {0}` on a manager"
    )]
    NoGateway(String),
    #[error(
        "published port {port} conflicts with {other} of endpoint {holder}{REMEDY}choose another \
         port"
    )]
    PortTaken {
        port: PublishedPort,
        other: PublishedPort,
        holder: String,
    },
    #[error(
        "published port {port} conflicts with {other}, which service {service} publishes on this \
         node{REMEDY}choose another port, or change the service with `overlay service update`"
    )]
    ServicePortTaken {
        port: PublishedPort,
        other: PublishedPort,
        service: String,
    },
    #[error(
        "{0} published ports were requested, but the limit is {MAX_PORTS}{REMEDY}publish port \
         ranges instead of single ports"
    )]
    TooManyPorts(usize),
    #[error("{what} needs {family}, but the network has no {family} subnet{REMEDY}omit it")]
    Family { what: String, family: Family },
    #[error(transparent)]
    Owned(#[from] OwnedSubnetError),
}

impl LocalEndpoints {
    pub(super) fn check_ports(
        &self,
        network: &ClusterNetwork,
        request: &EndpointRequest,
    ) -> Result<(), ExposureError> {
        let ports = &request.exposed.ports;
        if ports.len() > MAX_PORTS {
            return Err(ExposureError::TooManyPorts(ports.len()));
        }
        for (index, &port) in ports.iter().enumerate() {
            if !ConnectivityOptions::from_labels(&network.labels).gateway {
                return Err(ExposureError::NoGateway(request.network.clone()));
            }
            if let Some(address) = port.address {
                check_family(network, Family::from_address(address), &port)?;
            }
            let others = self.iter().map(|it| (&it.name, &it.exposed.ports[..]));
            for (holder, ports) in others.chain([(&request.name, &ports[..index])]) {
                if let Some(&other) = ports.iter().find(|other| other.overlaps(&port)) {
                    return Err(ExposureError::PortTaken {
                        port,
                        other,
                        holder: holder.clone(),
                    });
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_owned(
        &self,
        network: &ClusterNetwork,
        request: &EndpointRequest,
    ) -> Result<(), ExposureError> {
        let owns: &[IpNet] = &request.exposed.owns;
        if owns.len() > MAX_OWNED_SUBNETS {
            return Err(OwnedSubnetError::TooMany.into());
        }
        for (index, &subnet) in owns.iter().enumerate() {
            owned::check_subnet(subnet, [network])?;
            check_family(network, Family::from_address(subnet.addr()), &subnet)?;
            let others = self.iter().map(|it| (&it.name, &it.exposed.owns[..]));
            for (holder, owns) in others.chain([(&request.name, &owns[..index])]) {
                if let Some(&other) = owns.iter().find(|other| nets_overlap(other, &subnet)) {
                    let owner = format!("endpoint {holder}");
                    return Err(OwnedSubnetError::Taken {
                        subnet,
                        other,
                        owner,
                    }
                    .into());
                }
            }
        }
        Ok(())
    }
}

/// Checks that no service publishes one of `ports` on this node.
pub(super) fn check_service_ports(
    view: &ClusterView,
    services: &ServiceIndex,
    ports: &[PublishedPort],
) -> Result<(), ExposureError> {
    if ports.is_empty() {
        return Ok(());
    }
    let services = services.for_rows(&view.rows);
    for service in services
        .published()
        .filter(|it| it.attributes.is_published_on(&view.labels))
    {
        for &other in &service.attributes.published {
            if let Some(&port) = ports.iter().find(|port| port.overlaps(&other)) {
                return Err(ExposureError::ServicePortTaken {
                    port,
                    other,
                    service: service.name.clone(),
                });
            }
        }
    }
    Ok(())
}

fn check_family(
    network: &ClusterNetwork,
    family: Family,
    subject: &impl ToString,
) -> Result<(), ExposureError> {
    match network.subnets.contains_key(&family) {
        true => Ok(()),
        false => Err(ExposureError::Family {
            what: subject.to_string(),
            family,
        }),
    }
}
