//! Parses the `--opt` options of `overlay network create` and `docker network create -d ovl`.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    names::{Labels, NameError},
    network::connectivity::{ConnectivityOptions, LINK_MTU_LABEL},
};
use overlay_ebpf::abi::Vni;
use overlay_service::{admission, declared::DeclaredPorts, row::INITIAL_SERVICES_LABEL};

/// Docker's name for the option `mtu`.
pub const DOCKER_MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// Docker's name for the option `vni`.
pub const DOCKER_VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The parsed `--opt` options of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkOptions {
    pub encrypted: bool,
    pub replicate: bool,
    pub mtu: Option<u32>,
    pub vni: Option<Vni>,
    /// Whether endpoints may reach destinations outside the overlay. If `None`, the default for the
    /// kind of network applies.
    pub egress: Option<bool>,
    /// Whether hosts get a gateway endpoint in the network. If `None`, they do when `egress` is
    /// requested.
    pub gateway: Option<bool>,
    pub without_dns: bool,
    /// Names of the services to create together with the network.
    pub services: BTreeSet<String>,
    /// The ports that those services publish.
    pub published: DeclaredPorts,
}

impl NetworkOptions {
    /// Parses pairs of an option name and its optional value. Unknown names are rejected, because a
    /// misspelt `encrypted` would otherwise silently create an unencrypted network.
    pub fn parse<'a>(
        given: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<Self, String> {
        let mut options = Self::default();
        let mut seen = BTreeMap::new();
        let (mut publish, mut publish_on) = (None, None);
        for (given, value) in given {
            let text = match value {
                Some(value) => format!("{given}={value}"),
                None => given.to_owned(),
            };
            let name = match given {
                DOCKER_MTU_OPTION => "mtu",
                DOCKER_VNI_OPTION => "vni",
                name => name,
            };
            if let Some(other) = seen.insert(name, text.clone()) {
                return Err(format!(
                    "options `{other}` and `{text}` set the same thing: specify only one of them"
                ));
            }
            match name {
                // As in Docker, a boolean option without a value means `true`.
                "encrypted" => options.encrypted = parse_bool_option(name, value)?,
                "replicate" => options.replicate = parse_bool_option(name, value)?,
                "egress" => options.egress = Some(parse_bool_option(name, value)?),
                "gateway" => options.gateway = Some(parse_bool_option(name, value)?),
                "dns" => options.without_dns = !parse_bool_option(name, value)?,
                "service" => {
                    let names = value.unwrap_or_default().split(',');
                    let names = names.map(|name| admission::normalize_name(name.trim()));
                    options.services = names
                        .collect::<Result<_, _>>()
                        .map_err(|refusal| format!("option `{text}`: {refusal}"))?;
                }
                "publish" => publish = Some(value.unwrap_or_default()),
                "publish-on" => publish_on = Some(value.unwrap_or_default()),
                "mtu" => {
                    let mtu = value.and_then(|value| value.parse().ok()).ok_or_else(|| {
                        format!(
                            "option `{text}` needs a number of bytes: write {name}=1400, for \
                             example"
                        )
                    })?;
                    options.mtu = Some(mtu);
                }
                "vni" => {
                    let vni = value
                        .and_then(|value| value.parse::<u32>().ok())
                        .ok_or_else(|| {
                            format!(
                                "option `{text}` needs exactly one number: write {name}=4097, \
                                 for example"
                            )
                        })?;
                    let vni = Vni::new(vni).map_err(|error| format!("option `{text}`: {error}"))?;
                    options.vni = Some(vni);
                }
                _ => {
                    return Err(format!(
                        "unknown option `{name}`: use encrypted, replicate, gateway, egress, \
                         dns, service, publish, publish-on, mtu or vni"
                    ));
                }
            }
        }
        options.published = DeclaredPorts::parse(publish, publish_on)?;
        options
            .services
            .extend(options.published.services.keys().cloned());
        let length = options.initial_services().map_or(0, |names| names.len());
        if length > Labels::MAX_VALUE {
            return Err(format!(
                "option `service` is longer than {} characters: create the remaining \
                             services with `overlay service create`",
                Labels::MAX_VALUE
            ));
        }
        Ok(options)
    }

    /// Returns the comma-separated service names, as stored in the [`INITIAL_SERVICES_LABEL`]
    /// label. Returns `None` if there are no services.
    pub fn initial_services(&self) -> Option<String> {
        let names: Vec<_> = self.services.iter().map(String::as_str).collect();
        Some(names.join(",")).filter(|names| !names.is_empty())
    }

    /// Adds [`INITIAL_SERVICES_LABEL`] and the published ports to `labels`, if services were
    /// requested.
    pub fn label_services(&self, labels: Labels) -> Result<Labels, NameError> {
        let mut labels = BTreeMap::from(labels);
        labels.extend(
            self.initial_services()
                .map(|names| (INITIAL_SERVICES_LABEL.to_owned(), names)),
        );
        labels.extend(self.published.to_labels());
        Labels::new(labels)
    }

    /// Returns the network's connectivity options. `internal` is Docker's `--internal` flag.
    pub fn connectivity(&self, internal: bool) -> ConnectivityOptions {
        ConnectivityOptions {
            egress: self.egress,
            internal,
            gateway: self
                .gateway
                .unwrap_or(self.egress == Some(true) && !internal),
            without_dns: self.without_dns,
        }
    }
}

/// Adds the label of a network that has [`DOCKER_MTU_OPTION`], if that option is among `names`.
pub fn label_link_mtu<'a>(
    names: impl IntoIterator<Item = &'a str>,
    labels: Labels,
) -> Result<Labels, NameError> {
    let mut labels = BTreeMap::from(labels);
    if names.into_iter().any(|name| name == DOCKER_MTU_OPTION) {
        labels.insert(LINK_MTU_LABEL.to_owned(), "true".to_owned());
    }
    Labels::new(labels)
}

fn parse_bool_option(name: &str, value: Option<&str>) -> Result<bool, String> {
    match value {
        None | Some("" | "true" | "1") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(value) => Err(format!(
            "option `{name}={value}` is neither true nor false: write {name} or {name}=false"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn egress_network_option_implies_gateway_unless_disabled() {
        let has_gateway = |given: &[_]| {
            NetworkOptions::parse(given.to_vec())
                .unwrap()
                .connectivity(false)
                .gateway
        };
        assert!(has_gateway(&[("gateway", None)]) && has_gateway(&[("egress", None)]));
        assert!(!has_gateway(&[]) && !has_gateway(&[("egress", None), ("gateway", Some("false"))]));
    }

    #[test]
    fn misspelt_network_option_is_rejected() {
        let error = NetworkOptions::parse([("encrypt", None)]).unwrap_err();
        assert!(error.contains("encrypted"), "{error}");
    }
}
