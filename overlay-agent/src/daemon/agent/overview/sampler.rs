//! Measures this host once a second, from the first question until nobody has asked for a while.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use overlay_core::probe::{PathId, PathKind};
use overlay_protocols::overview::{
    flow_counters::{AddressOwner, AddressOwners, FlowSnapshot},
    flows, per_second, traffic,
};
use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    api::{
        ApiError,
        flow::Flow,
        overview::{ContainerTraffic, Load, Rates},
        status::Status,
    },
    daemon::{
        agent::{
            errors,
            status::{self, StatusReporter},
        },
        node::{Node, survey},
    },
    kernel::{
        bpf::{self, CountedFlows},
        load,
    },
};

/// The time of which the first rates are, and that of the later ones.
const FIRST: Duration = Duration::from_millis(400);
const PERIOD: Duration = Duration::from_secs(1);
/// Between two readings of the drops of XFRM and the firewall.
const KERNEL_DROPS: Duration = Duration::from_secs(5);
/// How long measuring goes on after a question.
const LINGER: Duration = Duration::from_secs(5);
/// How long the programs count without hearing from the agent.
const LEASE: Duration = Duration::from_secs(5);

/// This host in the last second.
pub struct Sample {
    pub status: Status,
    pub load: Load,
    pub traffic: Option<TrafficSample>,
}

pub struct TrafficSample {
    /// In the order in which they are listed, as the next two.
    pub flows: Vec<Flow>,
    pub containers: Vec<ContainerTraffic>,
    /// Each path, with the name of its peer.
    pub links: Vec<(PathId, String, Rates)>,
    pub missed_per_second: u64,
}

type Outcome = Option<Result<Arc<Sample>, ApiError>>;

/// Measures this host while overview requests keep arriving.
pub struct Sampler {
    status: Arc<StatusReporter>,
    /// The directory of the pinned BPF maps.
    pins: PathBuf,
    asked: Mutex<Asked>,
    /// Notified when more is wanted than is measured.
    more: Notify,
    latest: watch::Sender<Outcome>,
    kernel_drops: Mutex<status::DropCounts>,
}

/// When somebody last asked for anything, and for traffic.
#[derive(Default)]
struct Asked {
    any: Option<Instant>,
    traffic: Option<Instant>,
}

impl Asked {
    /// `None` if nothing is wanted, else whether traffic is.
    fn wanted(&self) -> Option<bool> {
        let lasts = |asked: Option<Instant>| asked.is_some_and(|at| at.elapsed() < LINGER);
        lasts(self.any).then(|| lasts(self.traffic))
    }
}

impl Sampler {
    pub fn new(status: Arc<StatusReporter>, pins: PathBuf) -> Self {
        Self {
            status,
            pins,
            asked: Mutex::default(),
            more: Notify::new(),
            latest: watch::Sender::default(),
            kernel_drops: Mutex::default(),
        }
    }

    /// The latest sample, or the first when it is there.
    pub async fn get(&self, traffic: bool) -> Result<Arc<Sample>, ApiError> {
        {
            let mut asked = self.asked();
            let before = asked.wanted();
            asked.any = Some(Instant::now());
            if traffic {
                asked.traffic = asked.any;
            }
            if asked.wanted() != before {
                self.more.notify_waiters();
            }
        }
        let serves = |latest: &Outcome| match latest {
            Some(Ok(sample)) => sample.traffic.is_some() || !traffic,
            other => other.is_some(),
        };
        let mut latest = self.latest.subscribe();
        let latest = timeout(survey::PATIENCE, latest.wait_for(serves)).await;
        let latest = latest.ok().and_then(|latest| latest.ok()?.clone());
        latest.unwrap_or_else(|| {
            Err(ApiError::unavailable(
                "the host is too busy to collect statistics",
            ))
        })
    }

    /// Returns when something else is wanted than this.
    async fn changed(&self, from: Option<bool>) {
        loop {
            let more = self.more.notified();
            if self.asked().wanted() != from {
                return;
            }
            match from {
                Some(_) => drop(timeout(PERIOD, more).await),
                None => more.await,
            }
        }
    }

    fn asked(&self) -> MutexGuard<'_, Asked> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn kernel_drops(&self) -> MutexGuard<'_, status::DropCounts> {
        self.kernel_drops
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// No answer waits for it, because `nft` takes seconds beside a large ruleset.
    async fn follow_kernel_drops(&self) -> Infallible {
        loop {
            let read = status::read_kernel_drops().await;
            *self.kernel_drops() = read;
            sleep(KERNEL_DROPS).await;
        }
    }

    /// The paths to probe quickly. The peer of a new, idle path may not answer yet.
    fn paths(&self, running: &Node) -> Vec<PathId> {
        let Some(Ok(sample)) = self.latest.borrow().clone() else {
            return Vec::new();
        };
        let known = running.probing.reports();
        let links = sample.traffic.iter().flat_map(|traffic| &traffic.links);
        let old = links.filter(|(path, _, rates)| {
            rates.bytes() > 0 || known.get(path).is_some_and(|it| it.loss.is_some())
        });
        old.map(|(path, ..)| *path).collect()
    }

    pub(super) async fn sample(self: Arc<Self>, running: Arc<Node>) {
        // An earlier agent may have.
        let mut has_counted = true;
        loop {
            self.latest.send_replace(None);
            *self.kernel_drops() = status::DropCounts::default();
            if has_counted && let Err(error) = stop_counting(&self.pins).await {
                tracing::debug!(%error, "failed to remove the flow counters");
            }
            let wanted = self.asked().wanted();
            has_counted = wanted == Some(true);
            let Some(traffic) = wanted else {
                self.changed(None).await;
                continue;
            };
            let paths = || self.paths(&running);
            tokio::select! {
                () = self.changed(wanted) => {}
                never = running.probe_quickly(paths), if traffic => match never {},
                never = self.follow_kernel_drops(), if traffic => match never {},
                Err(error) = self.measure(&running, traffic) => {
                    self.latest.send_replace(Some(Err(errors::internal(&error))));
                    sleep(PERIOD).await;
                }
            }
        }
    }

    async fn measure(&self, running: &Arc<Node>, traffic: bool) -> anyhow::Result<Infallible> {
        let pins = &self.pins;
        let mut counter = FlowCounter::default();
        if traffic {
            counter = counter.read(pins, running, Reading::Baseline).await?.0;
        }
        let mut before = load::read(pins).await?;
        let mut pause = FIRST;
        loop {
            sleep(pause).await;
            let kernel = self.kernel_drops().clone();
            let status = self.status.build_status(kernel).await;
            let now = load::read(pins).await?;
            let mut sample = Sample {
                status,
                load: Load::between(&before, &now),
                traffic: None,
            };
            if traffic {
                (counter, sample.traffic) = counter.read(pins, running, Reading::Rates).await?;
            }
            self.latest.send_replace(Some(Ok(Arc::new(sample))));
            (before, pause) = (now, PERIOD);
        }
    }
}

async fn stop_counting(pins: &Path) -> anyhow::Result<()> {
    let pins = pins.to_owned();
    let stop = move || CountedFlows::open(&pins)?.map_or(Ok(()), |mut maps| maps.stop());
    Ok(spawn_blocking(stop).await??)
}

/// The purpose of a reading of the flow maps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// Only records the counts that the next reading compares with.
    Baseline,
    /// Also computes the traffic since the previous reading.
    Rates,
}

/// What one reading of the maps leaves for the next.
#[derive(Default)]
struct FlowCounter {
    counts: FlowSnapshot,
    /// A container that has ended keeps its name while its flows are listed.
    owners: AddressOwners,
}

impl FlowCounter {
    /// On a thread of its own, because a full map takes a while.
    async fn read(
        mut self,
        pins: &Path,
        running: &Arc<Node>,
        reading: Reading,
    ) -> anyhow::Result<(Self, Option<TrafficSample>)> {
        let (pins, running) = (pins.to_owned(), running.clone());
        let read = spawn_blocking(move || {
            let (mut counts, mut missed, mut expired) = (FlowSnapshot::default(), 0, Vec::new());
            counts.time = bpf::since_boot();
            // The maps are opened each time, because the data plane may be made anew.
            if let Some(mut maps) = CountedFlows::open(&pins)? {
                missed = maps.count_for(LEASE)?;
                counts.flows = maps.read()?;
                expired = counts.expired_keys(&self.counts);
                maps.forget(&expired)?;
            }
            self.find_owners(&running, &counts);
            let sample = (reading == Reading::Rates).then(|| {
                let flows = counts.to_flows(&self.counts, &self.owners, &running.view());
                let missed = per_second(missed, counts.time.saturating_sub(self.counts.time));
                summary(&running, flows, missed)
            });
            // A flow that comes back begins at zero.
            for key in &expired {
                counts.flows.remove(key);
            }
            self.counts = counts;
            Ok((self, sample))
        });
        read.await?
    }

    fn find_owners(&mut self, running: &Node, counts: &FlowSnapshot) {
        let wanted = counts.addresses();
        self.owners.retain(|address, _| wanted.contains(address));
        let mut note = |vni: overlay_ebpf::abi::Vni, address, owner: &dyn Fn() -> AddressOwner| {
            if wanted.contains(&(vni.get(), address)) {
                self.owners.insert((vni.get(), address), owner());
            }
        };
        running.look(|member| {
            let endpoint = |name: &str, node| AddressOwner::Endpoint {
                name: name.to_owned(),
                node,
            };
            for (node, other) in member.accepted_endpoints().endpoints() {
                for address in &other.ips {
                    note(other.vni, *address, &|| endpoint(&other.name, *node));
                }
            }
            for own in member.endpoints().iter() {
                for (address, _) in &own.addresses {
                    note(own.vni, *address, &|| {
                        endpoint(&own.name, member.view().node)
                    });
                }
            }
            let services = member.services().iter();
            let services = services.map(|(it, _)| (it.network, &it.name, &it.attributes.addresses));
            let orchestrated = member.kubernetes_state().into_iter();
            let orchestrated = orchestrated.flat_map(|all| all.services.iter());
            for (vni, name, addresses) in
                services.chain(orchestrated.map(|it| (it.vni, &it.name, &it.addresses)))
            {
                for address in addresses {
                    note(vni, *address, &|| AddressOwner::Service {
                        name: name.clone(),
                    });
                }
            }
        });
    }
}

fn summary(running: &Node, mut flows: Vec<Flow>, missed_per_second: u64) -> TrafficSample {
    flows.sort_by_cached_key(flows::sort_key);
    let view = running.view();
    let own = view.own_name();
    let rates = traffic::sum_by_peer(&flows, &own);
    let mut links = Vec::new();
    running.look(|member| {
        for (node, peer) in &view.peers {
            for kind in member.shared_path_kinds(node) {
                let rates = rates.get(&(peer.name.as_str(), kind == PathKind::Encrypted));
                let path = PathId {
                    peer: peer.index,
                    kind,
                };
                links.push((
                    path,
                    peer.name.to_string(),
                    rates.copied().unwrap_or_default(),
                ));
            }
        }
    });
    // Of idle paths each node begins with other ones, so that not all probe the same peers.
    let index = view.peers.get(&view.node).map_or(0, |own| own.index.get());
    links.sort_by_key(|(path, _, rates)| {
        (
            u64::MAX - rates.bytes(),
            path.peer.get().wrapping_sub(index),
        )
    });
    TrafficSample {
        containers: traffic::sum_by_container(&flows, &own),
        links,
        flows,
        missed_per_second,
    }
}
