//! Validates floating addresses on the leader. Like a service's address, a floating address is never
//! leased to a node.

use overlay_cluster::{
    names::sanitize_for_error,
    network::floating::{ClusterFloating, FloatingAttributes, floating_by_address},
    replicated::{
        row_error::{FloatingError, RowWriteError, ServiceError},
        state::ClusterState,
    },
    rows::log::RowWrite,
};
use overlay_gossip::record::is_dns_label;
use overlay_service::{admission, index::ServiceIndex};

use crate::aliases::is_valid_alias;

/// Validates the name of a floating address and converts it to lower case.
pub fn normalize_name(text: &str) -> Result<String, FloatingError> {
    match is_dns_label(text, b"-_") {
        true => Ok(text.to_ascii_lowercase()),
        false => Err(FloatingError::Name(sanitize_for_error(text))),
    }
}

/// Checks that the attributes select endpoints, and that each listed name is valid.
pub fn check_endpoints(attributes: &FloatingAttributes) -> Result<(), FloatingError> {
    if attributes.endpoints.is_empty() && attributes.selector.is_empty() {
        return Err(FloatingError::NoEndpoints);
    }
    let mut names = attributes.endpoints.iter();
    match names.find(|name| !is_valid_alias(name)) {
        Some(name) => Err(FloatingError::Name(sanitize_for_error(name))),
        None => Ok(()),
    }
}

/// Validates the floating addresses in a row write before the leader proposes it. `services` must
/// be the index of the rows in `log`.
pub fn check_write(
    log: &ClusterState,
    services: &ServiceIndex,
    write: &RowWrite,
) -> Result<(), RowWriteError> {
    let written = write.rows.iter();
    for floating in
        written.filter_map(|(key, row)| ClusterFloating::from_row(key, &row.as_ref()?.1))
    {
        // Skip an unknown network here, because the state machine rejects the write later.
        let Ok(network) = log.networks().get(floating.network) else {
            continue;
        };
        normalize_name(&floating.name)?;
        check_endpoints(&floating.attributes)?;
        admission::check_usable(network, &floating.attributes.addresses).map_err(floating_error)?;
        for &address in &floating.attributes.addresses {
            if let Some(service) = services.at((network.vni, address)).next() {
                let service = service.name.clone();
                return Err(ServiceError::Taken { address, service }.into());
            }
            if let Some(name) = floating_by_address(log.rows(), network.vni, address)
                && name != floating.name
            {
                return Err(ServiceError::Floating { address, name }.into());
            }
            admission::check_not_leased(log, network.vni, address)?;
        }
    }
    Ok(())
}

/// Rewords an error of the address checks that floating addresses share with services.
pub fn floating_error(error: ServiceError) -> RowWriteError {
    match error {
        ServiceError::NotUsable { address, network } => {
            FloatingError::NotUsable { address, network }.into()
        }
        ServiceError::Exhausted(subnet) => FloatingError::Exhausted(subnet).into(),
        other => other.into(),
    }
}
