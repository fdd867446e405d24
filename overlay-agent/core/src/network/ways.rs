//! What leads into and out of a network. The managers keep it as labels, which every release has.

use std::collections::BTreeMap;

use crate::cluster::names::{Labels, NameError};

const EGRESS: &str = "overlay.egress";
const INTERNAL: &str = "overlay.internal";
const GATEWAY: &str = "overlay.gateway";
const DNS: &str = "overlay.dns";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ways {
    /// Whether endpoints reach the outside; `None` if nobody has said.
    pub egress: Option<bool>,
    /// `docker network create --internal` made it.
    pub internal: bool,
    /// Hosts are part of it.
    pub gateway: bool,
    /// Its endpoints get no resolver.
    pub without_dns: bool,
}

impl Ways {
    pub fn of(labels: &Labels) -> Self {
        let is_true = |key| labels.get(key).map(|value| value == "true");
        Self {
            egress: is_true(EGRESS),
            internal: is_true(INTERNAL) == Some(true),
            gateway: is_true(GATEWAY) == Some(true),
            without_dns: is_true(DNS) == Some(false),
        }
    }

    /// Whether containers of Docker have a way out. In an encrypted network they have none unless somebody asked for it.
    pub fn is_open(self, encrypted: bool) -> bool {
        !self.internal && self.egress.unwrap_or(!encrypted)
    }

    /// Whether the gateway is a way out for all endpoints.
    pub fn gateway_leads_out(self) -> bool {
        self.gateway && !self.internal && self.egress == Some(true)
    }

    /// Adds the labels that say so.
    pub fn label(self, labels: Labels) -> Result<Labels, NameError> {
        let mut labels = BTreeMap::from(labels);
        for (key, value) in [
            (EGRESS, self.egress),
            (INTERNAL, self.internal.then_some(true)),
            (GATEWAY, self.gateway.then_some(true)),
            (DNS, self.without_dns.then_some(false)),
        ] {
            labels.extend(value.map(|value| (key.into(), value.to_string())));
        }
        Labels::new(labels)
    }

    /// Whether a label is one of these.
    pub fn is_label(key: &str) -> bool {
        [EGRESS, INTERNAL, GATEWAY, DNS].contains(&key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_keep_each_choice() {
        for egress in [None, Some(false), Some(true)] {
            for bits in 0..8 {
                let ways = Ways {
                    egress,
                    internal: bits & 1 != 0,
                    gateway: bits & 2 != 0,
                    without_dns: bits & 4 != 0,
                };
                let labels = ways.label(Labels::default()).unwrap();
                assert_eq!(Ways::of(&labels), ways);
                assert!(labels.iter().all(|(key, _)| Ways::is_label(key)));
            }
        }
    }

    #[test]
    fn an_encrypted_network_has_a_way_out_only_if_asked() {
        let silent = Ways {
            gateway: true,
            ..Ways::default()
        };
        assert!(silent.is_open(false) && !silent.is_open(true) && !silent.gateway_leads_out());
        let asked = Ways {
            egress: Some(true),
            ..silent
        };
        assert!(asked.is_open(true) && asked.gateway_leads_out());
        let internal = Ways {
            internal: true,
            ..asked
        };
        assert!(!internal.is_open(false) && !internal.gateway_leads_out());
        // As release 0.3 stored `--opt egress`.
        let stored = Ways {
            gateway: false,
            ..asked
        };
        assert!(stored.is_open(true) && !stored.gateway_leads_out());
    }
}
