//! Decides which flows a request selects.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_ebpf::abi::Connection;

use super::flow::{Flow, FlowFilters, FlowParty, Verdict};

impl FlowFilters {
    /// Maximum total number of filter values. It bounds the cost, because each value is compared
    /// with each flow.
    pub const MAX_VALUES: usize = 64;

    pub fn values(&self) -> usize {
        let texts = [
            &self.name,
            &self.source,
            &self.destination,
            &self.service,
            &self.node,
            &self.network,
            &self.protocol,
        ];
        let texts: usize = texts.iter().map(|values| values.len()).sum();
        texts + self.port.len() + self.verdict.len() + self.encryption.len()
    }

    pub fn matches(&self, flow: &Flow) -> bool {
        is_empty_or_any(&self.verdict, |verdict| *verdict == flow.verdict)
            && self.matches_ignoring_verdict(flow)
    }

    /// Selects up to `max_flows` flows for `host` to report. Also returns the number of matching
    /// flows that were omitted.
    ///
    /// A flow that does not match on this host may still match once the reports of both ends are
    /// merged: the other host may have dropped packets, and only the client's host knows the
    /// service. Such flows are appended after the direct matches.
    pub fn select<'a>(
        &self,
        flows: impl Iterator<Item = &'a Flow>,
        host: &str,
        max_flows: usize,
    ) -> (Vec<Flow>, usize) {
        let (mut chosen, others): (Vec<_>, Vec<_>) = flows.partition(|flow| self.matches(flow));
        let omitted = chosen.len().saturating_sub(max_flows);
        let texts = [&self.name, &self.destination, &self.service, &self.protocol];
        let may_name_service = !self.port.is_empty() || texts.iter().any(|it| !it.is_empty());
        chosen.extend(others.into_iter().filter(|flow| {
            let has_drops = flow.verdict != Verdict::Forwarded || flow.denial.is_some();
            if self.matches_ignoring_verdict(flow) {
                return has_drops || may_name_service && flow.service.is_some();
            }
            let is_moved = u32::from(flow.client.port) < Connection::CHOSEN;
            may_name_service && flow.client.node.as_deref() != Some(host) && (is_moved || has_drops)
        }));
        (
            chosen.into_iter().take(max_flows).cloned().collect(),
            omitted,
        )
    }

    fn matches_ignoring_verdict(&self, flow: &Flow) -> bool {
        self.matches_with_roles(flow, &flow.client, &flow.server)
            || flow.guessed && self.matches_with_roles(flow, &flow.server, &flow.client)
    }

    fn matches_with_roles(&self, flow: &Flow, client: &FlowParty, server: &FlowParty) -> bool {
        let service = flow.service.as_ref();
        let is_party = |party: &FlowParty, text: &str| {
            matches_name_or_address(&party.name, party.address, text)
        };
        let is_service = |text: &str| {
            service.is_some_and(|it| matches_name_or_address(&it.name, it.address, text))
        };
        let is_target = |text: &str| is_party(server, text) || is_service(text);
        let serves = |port| server.port == port || service.is_some_and(|it| it.port == port);
        let is_protocol = |text: &str| {
            let with_port = |(protocol, port): (&str, &str)| {
                protocol.eq_ignore_ascii_case(&flow.protocol) && port.parse().is_ok_and(serves)
            };
            text.eq_ignore_ascii_case(&flow.protocol) || text.split_once(' ').is_some_and(with_port)
        };
        let client_port = service.map_or(client.port, |service| service.client_port);
        is_empty_or_any(&self.name, |name| is_party(client, name) || is_target(name))
            && is_empty_or_any(&self.source, |name| is_party(client, name))
            && is_empty_or_any(&self.destination, |name| is_target(name))
            && is_empty_or_any(&self.service, |name| is_service(name))
            && is_empty_or_any(&self.node, |node| {
                [client, server]
                    .iter()
                    .any(|end| end.node.as_ref() == Some(node))
            })
            && is_empty_or_any(&self.network, |network| *network == flow.network)
            && is_empty_or_any(&self.protocol, |protocol| is_protocol(protocol))
            && is_empty_or_any(&self.port, |port| {
                serves(*port) || [client.port, client_port].contains(port)
            })
            && is_empty_or_any(&self.encryption, |encryption| {
                *encryption == flow.encryption
            })
    }
}

fn is_empty_or_any<T>(values: &[T], predicate: impl Fn(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(predicate)
}

fn matches_name_or_address(name: &Option<String>, address: IpAddr, text: &str) -> bool {
    name.as_ref().is_some_and(|name| {
        name.split(FlowParty::NAME_SEPARATOR)
            .chain([name.as_str()])
            .any(|it| it.eq_ignore_ascii_case(text))
    }) || text.parse() == Ok(address)
        || (text.parse::<IpNet>()).is_ok_and(|subnet| subnet.contains(&address))
}
