//! Which values a reading gives to which family.

use overlay_core::service::backends::BackendState;

use super::{
    families::{self as f, Family},
    readings::{NodeReadings, PeerReading, Readings},
};
use crate::reconciler::pass_times::Times;

/// A value of a family.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Value {
    Count(u64),
    Number(f64),
    Times(Times),
    Info,
}

/// A value with those of its family's labels, in their order.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample<'a> {
    pub labels: Vec<&'a str>,
    pub value: Value,
}

/// The samples of one scrape, family by family.
pub type Samples<'a> = Vec<(&'static Family, Vec<Sample<'a>>)>;

/// The samples of these readings. A family without any is left out.
pub fn samples(readings: &Readings) -> Samples<'_> {
    let mut samples = Builder(Vec::new());
    samples.one(&f::BUILD, [readings.version], Value::Info);
    if let Some(node) = &readings.node {
        samples.one(&f::NODE, [&node.name, node.role], Value::Info);
    }
    let states = readings.states.iter();
    samples.each(
        &f::STATE,
        states.map(|(state, is)| ([*state], Value::from(*is))),
    );
    samples.one(&f::START_TIME, [], readings.started.into());
    samples.one(&f::TIME, [], readings.now.into());
    samples.gauges(&f::PROBLEMS, &readings.problems);
    let drops = readings.drops.iter().map(|drop| {
        let labels = [drop.layer, &drop.reason, &drop.direction];
        (labels, Value::Count(drop.packets))
    });
    samples.each(&f::DROPPED, drops);
    let decrypted = || readings.decrypted.iter();
    samples.each(
        &f::DECRYPTED_PACKETS,
        decrypted().map(|of| ([of.cpu.as_str()], Value::Count(of.packets))),
    );
    samples.each(
        &f::DECRYPTED_BYTES,
        decrypted().map(|of| ([of.cpu.as_str()], Value::Count(of.bytes))),
    );
    if let Some(node) = &readings.node {
        samples.node(node);
    }
    samples.0
}

impl From<bool> for Value {
    fn from(is: bool) -> Self {
        Self::Number(f64::from(u8::from(is)))
    }
}

impl From<std::time::Duration> for Value {
    fn from(time: std::time::Duration) -> Self {
        Self::Number(time.as_secs_f64())
    }
}

/// A number for a gauge. None that is measured here comes near 2⁵³, above which it would be rounded.
fn number(value: u64) -> Value {
    Value::Number(value as f64)
}

struct Builder<'a>(Samples<'a>);

impl<'a> Builder<'a> {
    fn each<const N: usize>(
        &mut self,
        family: &'static Family,
        samples: impl Iterator<Item = ([&'a str; N], Value)>,
    ) {
        let samples: Vec<_> = samples
            .map(|(labels, value)| Sample {
                labels: labels.to_vec(),
                value,
            })
            .collect();
        if !samples.is_empty() {
            self.0.push((family, samples));
        }
    }

    fn one<const N: usize>(&mut self, family: &'static Family, labels: [&'a str; N], value: Value) {
        self.each(family, std::iter::once((labels, value)));
    }

    fn gauges(&mut self, family: &'static Family, values: &'a [(&'static str, u64)]) {
        let values = values.iter();
        self.each(
            family,
            values.map(|(label, value)| ([*label], number(*value))),
        );
    }

    fn node(&mut self, node: &'a NodeReadings) {
        self.peers(&node.peers);
        self.networks(node);
        self.services(node);
        self.keys(node);
        let times = &node.reconciler.times;
        let passes = [("follow", times.follow), ("check", times.check)];
        let passes = passes.into_iter();
        self.each(
            &f::PASSES,
            passes.map(|(pass, times)| ([pass], Value::Times(times))),
        );
        self.one(&f::REPAIRS, [], Value::Count(times.repairs));
        let maps = || node.reconciler.maps.iter();
        self.each(
            &f::MAP_ENTRIES,
            maps().map(|(map, entries, _)| ([*map], number(*entries))),
        );
        self.each(
            &f::MAP_CAPACITY,
            maps().map(|(map, _, most)| ([*map], number(*most))),
        );
        self.gauges(&f::NODES, &node.nodes);
        self.one(&f::GOSSIP_SENT, [], Value::Count(node.gossip_sent));
        self.one(&f::GOSSIP_RECEIVED, [], Value::Count(node.gossip_received));
        let refused = node.gossip_refused.iter();
        self.each(
            &f::GOSSIP_REFUSED,
            refused.map(|(reason, count)| ([*reason], Value::Count(*count))),
        );
        self.one(&f::GOSSIP_UNSENT, [], Value::Count(node.gossip_unsent));
        let Some(managers) = node.managers else {
            return;
        };
        self.one(&f::MANAGERS, [], number(managers.total));
        self.one(&f::MANAGERS_REACHABLE, [], number(managers.reachable));
        self.one(&f::MANAGERS_QUORUM, [], managers.quorum.into());
        if let Some(own) = managers.own {
            self.one(&f::MANAGER_LEADS, [], own.leads.into());
            self.one(&f::MANAGER_VOTERS, [], number(own.voters));
            self.one(&f::MANAGER_LOG, [], number(own.last_log));
            self.one(&f::MANAGER_APPLIED, [], number(own.applied));
        }
    }

    fn peers(&mut self, peers: &'a [PeerReading]) {
        let mut of_peer = |family, value: &dyn Fn(&PeerReading) -> Option<Value>| {
            let all = peers.iter();
            self.each(
                family,
                all.filter_map(|peer| Some(([peer.name.as_str()], value(peer)?))),
            );
        };
        of_peer(&f::PEER_SENT_PACKETS, &|peer| {
            Some(Value::Count(peer.traffic.sent_packets))
        });
        of_peer(&f::PEER_SENT_BYTES, &|peer| {
            Some(Value::Count(peer.traffic.sent_bytes))
        });
        of_peer(&f::PEER_RECEIVED_PACKETS, &|peer| {
            Some(Value::Count(peer.traffic.received_packets))
        });
        of_peer(&f::PEER_RECEIVED_BYTES, &|peer| {
            Some(Value::Count(peer.traffic.received_bytes))
        });
        of_peer(&f::PEER_CLOSED, &|peer| peer.closed.map(Value::from));
        of_peer(&f::PEER_SA_EPOCH, &|peer| {
            Some(number(peer.sas?.epoch.into()))
        });
        of_peer(&f::PEER_SA_AGE, &|peer| Some(peer.sas?.age.into()));
        of_peer(&f::PEER_SA_SEQUENCE, &|peer| {
            Some(Value::Number(peer.sas?.sequence))
        });
        of_peer(&f::PEER_SA_BYTES, &|peer| {
            Some(Value::Number(peer.sas?.volume?))
        });
        let paths = || {
            let of = |peer: &'a PeerReading| {
                let paths = peer.paths.iter();
                paths.map(|path| ([peer.name.as_str(), path.network], path))
            };
            peers.iter().flat_map(of)
        };
        self.each(
            &f::PATH_UP,
            paths().filter_map(|(labels, path)| Some((labels, path.up?.into()))),
        );
        self.each(
            &f::PATH_LOSS,
            paths().filter_map(|(labels, path)| Some((labels, Value::Number(path.loss?)))),
        );
        self.each(
            &f::PATH_ROUND_TRIP,
            paths().filter_map(|(labels, path)| Some((labels, path.round_trip?.into()))),
        );
    }

    fn networks(&mut self, node: &'a NodeReadings) {
        let networks = || {
            node.networks
                .iter()
                .map(|network| ([network.name.as_str()], network))
        };
        self.each(
            &f::NETWORK_ENDPOINTS,
            networks().map(|(name, network)| (name, number(network.endpoints))),
        );
        self.each(
            &f::NETWORK_ENCRYPTED,
            networks().map(|(name, network)| (name, network.encrypted.into())),
        );
        self.each(
            &f::NETWORK_CLOSED,
            networks().map(|(name, network)| (name, network.closed.into())),
        );
        let traffic = || networks().map(|(name, network)| (name, network.traffic));
        self.each(
            &f::NETWORK_SENT_PACKETS,
            traffic().map(|(name, traffic)| (name, Value::Count(traffic.sent_packets))),
        );
        self.each(
            &f::NETWORK_SENT_BYTES,
            traffic().map(|(name, traffic)| (name, Value::Count(traffic.sent_bytes))),
        );
        self.each(
            &f::NETWORK_RECEIVED_PACKETS,
            traffic().map(|(name, traffic)| (name, Value::Count(traffic.received_packets))),
        );
        self.each(
            &f::NETWORK_RECEIVED_BYTES,
            traffic().map(|(name, traffic)| (name, Value::Count(traffic.received_bytes))),
        );
    }

    fn services(&mut self, node: &'a NodeReadings) {
        let states = node.services.iter().flat_map(|service| {
            BackendState::ALL.map(|state| {
                let backends = service.backends.iter().filter(|it| it.state == state);
                let labels = [&service.network, &service.name, state.name()];
                (labels, number(backends.count() as u64))
            })
        });
        self.each(&f::SERVICE_BACKENDS, states);
        let used = || {
            node.services.iter().flat_map(|service| {
                let backends = service.backends.iter();
                // Until its node has told it after a start, a backend has no name to tell it from others.
                let used =
                    backends.filter(|it| it.connections.total > 0 && !it.endpoint.is_empty());
                used.map(|it| {
                    let labels = [&service.network, &service.name, &it.endpoint, &it.node];
                    (labels.map(String::as_str), it.connections)
                })
            })
        };
        self.each(
            &f::SERVICE_CONNECTIONS,
            used().map(|(labels, it)| (labels, Value::Count(it.total))),
        );
        self.each(
            &f::SERVICE_OPEN,
            used().map(|(labels, it)| (labels, number(it.open))),
        );
    }

    fn keys(&mut self, node: &'a NodeReadings) {
        let keys = &node.keys;
        self.one(&f::EPOCH, [], number(keys.epoch.into()));
        self.one(&f::EPOCH_AGE, [], keys.age.into());
        self.one(&f::ROTATION_INTERVAL, [], keys.interval.into());
        self.one(&f::ROTATION_PHASE, [], keys.phase.into());
        let lagging = keys.lagging.iter();
        self.each(
            &f::ROTATION_LAGGING,
            lagging.map(|node| ([node.as_str()], true.into())),
        );
    }
}
