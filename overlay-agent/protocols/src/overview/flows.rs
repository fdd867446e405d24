//! Chooses among flows, and makes one list of those that the hosts at both ends have counted.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, btree_map::Entry},
    mem,
    net::IpAddr,
};

use overlay_ebpf::abi::Connection;

use crate::api::flow::{Flow, FlowFilters, FlowParty, Verdict};

impl FlowFilters {
    /// Each value is compared with each flow.
    pub const MOST: usize = 64;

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

    pub fn take(&self, flow: &Flow) -> bool {
        any(&self.verdict, |verdict| *verdict == flow.verdict) && self.take_any_verdict(flow)
    }

    /// What a host tells of its flows, and how many more would match. The host at the other end of a flow may have another
    /// verdict, and only that of the client knows the service: such flows follow, so that both halves meet.
    pub fn choose<'a>(
        &self,
        flows: impl Iterator<Item = &'a Flow>,
        host: &str,
        most: usize,
    ) -> (Vec<Flow>, usize) {
        let (mut chosen, others): (Vec<_>, Vec<_>) = flows.partition(|flow| self.take(flow));
        let left_out = chosen.len().saturating_sub(most);
        let texts = [&self.name, &self.destination, &self.service, &self.protocol];
        let may_name_service = !self.port.is_empty() || texts.iter().any(|it| !it.is_empty());
        chosen.extend(others.into_iter().filter(|flow| {
            let has_drops = flow.verdict != Verdict::Forwarded;
            if self.take_any_verdict(flow) {
                return has_drops || may_name_service && flow.service.is_some();
            }
            let is_moved = u32::from(flow.client.port) < Connection::CHOSEN;
            may_name_service && flow.client.node.as_deref() != Some(host) && (is_moved || has_drops)
        }));
        (chosen.into_iter().take(most).cloned().collect(), left_out)
    }

    fn take_any_verdict(&self, flow: &Flow) -> bool {
        self.take_as(flow, &flow.client, &flow.server)
            || flow.guessed && self.take_as(flow, &flow.server, &flow.client)
    }

    fn take_as(&self, flow: &Flow, client: &FlowParty, server: &FlowParty) -> bool {
        let service = flow.service.as_ref();
        let is_party = |party: &FlowParty, text: &str| is_named(&party.name, party.address, text);
        let is_service =
            |text: &str| service.is_some_and(|it| is_named(&it.name, it.address, text));
        let is_target = |text: &str| is_party(server, text) || is_service(text);
        let serves = |port| server.port == port || service.is_some_and(|it| it.port == port);
        let is_protocol = |text: &str| {
            let with_port = |(protocol, port): (&str, &str)| {
                protocol.eq_ignore_ascii_case(&flow.protocol) && port.parse().is_ok_and(serves)
            };
            text.eq_ignore_ascii_case(&flow.protocol) || text.split_once(' ').is_some_and(with_port)
        };
        let client_port = service.map_or(client.port, |service| service.client_port);
        any(&self.name, |name| is_party(client, name) || is_target(name))
            && any(&self.source, |name| is_party(client, name))
            && any(&self.destination, |name| is_target(name))
            && any(&self.service, |name| is_service(name))
            && any(&self.node, |node| {
                [client, server]
                    .iter()
                    .any(|end| end.node.as_ref() == Some(node))
            })
            && any(&self.network, |network| *network == flow.network)
            && any(&self.protocol, |protocol| is_protocol(protocol))
            && any(&self.port, |port| {
                serves(*port) || [client.port, client_port].contains(port)
            })
            && any(&self.encryption, |way| *way == flow.encryption)
    }
}

fn any<T>(values: &[T], holds: impl Fn(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(holds)
}

fn is_named(name: &Option<String>, address: IpAddr, text: &str) -> bool {
    name.as_ref()
        .is_some_and(|name| name.eq_ignore_ascii_case(text))
        || text.parse() == Ok(address)
}

pub(super) const fn verdict(client: &FlowParty, server: &FlowParty) -> Verdict {
    match (
        client.packets | server.packets,
        client.dropped | server.dropped,
    ) {
        (_, 0) => Verdict::Forwarded,
        (0, _) => Verdict::Dropped,
        _ => Verdict::Partial,
    }
}

/// Less for what is listed first: flows with drops, then the fastest, then the largest.
pub fn rank(flow: &Flow) -> impl Ord + use<> {
    let bytes = flow.client.bytes.saturating_add(flow.server.bytes);
    let has_drops = flow.verdict != Verdict::Forwarded;
    Reverse((has_drops, flow.bytes_per_second(), bytes))
}

/// What is the same in both hosts' flows of one connection.
pub type FlowId = (String, String, [(IpAddr, u16); 2]);

pub fn id(flow: &Flow) -> FlowId {
    let mut ends = [&flow.client, &flow.server].map(|end| (end.address, end.port));
    ends.sort_unstable();
    (flow.network.clone(), flow.protocol.clone(), ends)
}

/// A host is believed only of flows that it has an end of or has dropped, and of no drops but its own.
pub fn told_by(host: &str, mut flow: Flow) -> Option<Flow> {
    let is_end = [&flow.client, &flow.server]
        .iter()
        .any(|end| end.node.as_deref() == Some(host));
    if let Some(drop) = &mut flow.drop {
        host.clone_into(&mut drop.node);
    }
    (is_end || flow.verdict == Verdict::Dropped && flow.drop.is_some()).then_some(flow)
}

/// Each connection once, from flows with the name of the host that has counted them.
pub fn merge<'a>(counted: impl IntoIterator<Item = (&'a str, Flow)>) -> Vec<Flow> {
    let mut merged = BTreeMap::new();
    for (host, flow) in counted {
        match merged.entry(id(&flow)) {
            Entry::Vacant(entry) => drop(entry.insert(flow)),
            Entry::Occupied(mut entry) => complete(entry.get_mut(), flow, host),
        }
    }
    let mut flows: Vec<Flow> = merged.into_values().collect();
    flows.sort_by_cached_key(rank);
    flows
}

/// Adds what `host` has counted to what the host at the other end has.
fn complete(known: &mut Flow, mut told: Flow, host: &str) {
    if known.client.address != told.client.address {
        // One host has not seen the beginning. Who knows of a service knows the client.
        let turned = if told.service.is_some() || known.guessed && !told.guessed {
            &mut *known
        } else {
            &mut told
        };
        mem::swap(&mut turned.client, &mut turned.server);
    }
    for (known, mut received) in [
        (&mut known.client, told.client),
        (&mut known.server, told.server),
    ] {
        if received.node.as_deref() == Some(host) {
            mem::swap(known, &mut received);
        }
        if received.dropped > 0 {
            known.dropped = known.dropped.saturating_add(received.dropped);
            known.dropped_per_second =
                (known.dropped_per_second).saturating_add(received.dropped_per_second);
            (known.packets, known.bytes) = (received.packets, received.bytes);
            known.bytes_per_second = received.bytes_per_second;
        }
    }
    known.service = known.service.take().or(told.service);
    known.drop = known.drop.take().or(told.drop);
    known.closed |= told.closed;
    known.guessed &= told.guessed;
    known.verdict = verdict(&known.client, &known.server);
}

#[cfg(test)]
mod tests {
    use super::{
        super::{counted::Counts, testing::Scene},
        *,
    };

    /// Of the client's host, and of the server's, which takes the server for the client.
    fn both_ends() -> [Flow; 2] {
        let mut scene = Scene::new();
        let counted = scene.flow(("shop", 2000), ("db", 5432));
        counted.sends(0, 10, 1000).sends(1, 4, 400);
        counted.retransmits(0, 2).by_service(80);
        let at_client = scene.describe(&Counts::default()).remove(0);
        let mut at_server = at_client.clone();
        at_server.service = None;
        at_server.client.retransmits = None;
        at_server.server.retransmits = Some(1);
        at_server.server.packets = 5;
        mem::swap(&mut at_server.client, &mut at_server.server);
        [at_client, at_server]
    }

    fn merged(flows: [Flow; 2], hosts: [&str; 2]) -> Flow {
        let [one, other] = flows;
        let told = [(hosts[0], one), (hosts[1], other)];
        let [there, back] = [told.clone(), [told[1].clone(), told[0].clone()]].map(merge);
        assert_eq!((there.len(), &there), (1, &back));
        there[0].clone()
    }

    #[test]
    fn each_end_is_told_by_its_own_host_and_a_drop_by_either() {
        let flows = both_ends();
        let hosts = [&flows[0].client, &flows[0].server].map(|end| end.node.clone().unwrap());
        let hosts = hosts.each_ref().map(String::as_str);
        let flow = merged(flows.clone(), hosts);
        assert_eq!(
            (flow.client.retransmits, flow.server.retransmits),
            (Some(2), Some(1))
        );
        assert_eq!((flow.client.packets, flow.server.packets), (10, 5));
        assert!(flow.service.is_some() && flow.verdict == Verdict::Forwarded);

        let [at_client, mut at_server] = flows;
        (at_server.server.packets, at_server.server.dropped) = (0, 10);
        at_server.client.packets = 0;
        let flow = merged([at_client, at_server], hosts);
        assert_eq!((flow.verdict, flow.client.dropped), (Verdict::Dropped, 10));
    }

    #[test]
    fn a_drop_at_the_backend_is_found_by_the_name_of_the_service() {
        let [at_client, _] = both_ends();
        let mut at_server = at_client.clone();
        (at_server.service, at_server.verdict) = (None, Verdict::Partial);
        at_server.client.dropped = 3;
        let filters = FlowFilters {
            service: vec!["sql".into()],
            verdict: vec![Verdict::Partial],
            ..FlowFilters::default()
        };
        let hosts = [&at_client.client, &at_client.server].map(|end| end.node.clone().unwrap());
        let told = hosts
            .iter()
            .zip([&at_client, &at_server])
            .flat_map(|(host, flow)| {
                let (chosen, left_out) = filters.choose([flow].into_iter(), host, 10);
                assert_eq!(left_out, 0);
                chosen.into_iter().map(|flow| (host.as_str(), flow))
            });
        assert!(filters.take(&merge(told)[0]));
    }

    #[test]
    fn a_host_is_not_believed_of_what_others_forward() {
        let [flow, _] = both_ends();
        assert!(told_by(flow.client.node.as_ref().unwrap(), flow.clone()).is_some());
        assert_eq!(told_by("a-third", flow), None);
    }

    #[test]
    fn ends_that_are_guessed_match_either_way() {
        let mut scene = Scene::new();
        scene.flow(("shop", 40_000), ("db", 50_051)).sends(0, 1, 60);
        let flow = scene.describe(&Counts::default()).remove(0);
        let filters = r#"{"source":["shop"],"protocol":["tcp 50051"]}"#;
        assert!(
            flow.guessed
                && serde_json::from_str::<FlowFilters>(filters)
                    .unwrap()
                    .take(&flow)
        );
    }

    #[test]
    fn of_each_key_one_value_must_match() {
        let [flow, _] = both_ends();
        let takes = |filters: &str| {
            serde_json::from_str::<FlowFilters>(filters)
                .unwrap()
                .take(&flow)
        };
        let address = format!(r#"{{"source":["{}"]}}"#, flow.client.address);
        for filters in [
            "{}",
            &address,
            r#"{"name":["nobody","DB"],"verdict":["forwarded"]}"#,
            r#"{"destination":["sql"],"service":["sql"],"encryption":["encrypted"]}"#,
            r#"{"protocol":["tcp 80"],"port":[5432]}"#,
        ] {
            assert!(takes(filters), "{filters}");
        }
        for filters in [
            r#"{"source":["db"]}"#,
            r#"{"destination":["shop"]}"#,
            r#"{"name":["db"],"verdict":["dropped"]}"#,
            r#"{"protocol":["udp","tcp 2000"]}"#,
            r#"{"node":["nowhere"]}"#,
            r#"{"network":["other"]}"#,
        ] {
            assert!(!takes(filters), "{filters}");
        }
    }
}
