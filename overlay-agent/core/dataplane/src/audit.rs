//! Decides how the kernel tables that grow with the cluster are checked.
//!
//! In a large cluster, reading these tables takes seconds. A check therefore reads only the host's
//! own objects, and *audits* read the large tables on another thread while changes continue. An
//! audit changes nothing. If it finds a difference, the next check reads that table too.

use std::{ops::BitOrAssign, time::Duration};

use overlay_primitives::shared_map::SharedMap;

use super::{objects::Objects, reconcile::KernelSnapshot, step::Step};

/// A cluster with more peers or more map entries than this is large.
const MAX_SMALL_PEERS: usize = 64;
const MAX_SMALL_ENTRIES: usize = 4096;

/// Returns the number of entries in the BPF maps that grow with the cluster.
pub fn map_entries(objects: &Objects) -> usize {
    let maps = &objects.maps;
    let lengths = [
        maps.endpoints.len(),
        maps.addresses.len(),
        maps.services.len(),
        maps.backends.len(),
        maps.peers.len(),
        maps.vteps.len(),
        maps.udp_paths.len(),
        maps.lane_ports.len(),
        maps.relay_links.len(),
        maps.memberships.len(),
        maps.flood_lists.len(),
        maps.sas.len(),
        maps.policy.peers.len(),
        maps.policy.blocks.len(),
        maps.policy.classes.len(),
        maps.policy.rules.len(),
    ];
    lengths.into_iter().sum()
}

/// Whether reading all of `objects` in every check and poll would cost too much.
pub fn is_large(objects: &Objects) -> bool {
    objects.maps.peers.len() > MAX_SMALL_PEERS || map_entries(objects) > MAX_SMALL_ENTRIES
}

/// The expensive parts of the kernel state that a check reads. The check takes the other parts from
/// the last known state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckScope {
    /// The BPF maps that grow with the cluster.
    pub maps: bool,
    /// The SAs and XFRM policies, including those of other software.
    pub xfrm: bool,
    /// The route to each peer, and the neighbor entries.
    pub routes: bool,
    /// The network namespaces of all local endpoints.
    pub containers: bool,
}

impl CheckScope {
    pub const ALL: Self = Self {
        maps: true,
        xfrm: true,
        routes: true,
        containers: true,
    };

    /// Returns the scope that contains the large table that `step` changes. The scope is empty for
    /// a step that changes one of the host's own objects.
    pub fn of_step(step: &Step) -> Self {
        Self {
            maps: matches!(
                step,
                Step::Endpoint(_)
                    | Step::Address(_)
                    | Step::Service(_)
                    | Step::Backend(_)
                    | Step::Peer(_)
                    | Step::Vtep(_)
                    | Step::UdpPath(_)
                    | Step::LanePorts(_)
                    | Step::RelayLink(_)
                    | Step::Membership(_)
                    | Step::Flood(_)
                    | Step::Sa(_)
                    | Step::PolicyPeer(_)
                    | Step::PolicyBlock(_)
                    | Step::PolicyClass(_)
                    | Step::PolicyRule(_)
                    | Step::PolicyRevision(_)
            ),
            xfrm: matches!(step, Step::State(_) | Step::Policy(_)),
            routes: matches!(step, Step::Neighbour(_)),
            containers: false,
        }
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

impl BitOrAssign for CheckScope {
    fn bitor_assign(&mut self, other: Self) {
        self.maps |= other.maps;
        self.xfrm |= other.xfrm;
        self.routes |= other.routes;
        self.containers |= other.containers;
    }
}

/// Returns the parts of the XFRM state and the routes in which an audit has found a difference that
/// the agent's own changes do not explain. `before` and `now` are the known states at the start and
/// at the end of the audit.
pub fn unexplained(
    before: &KernelSnapshot,
    observed: &KernelSnapshot,
    now: &KernelSnapshot,
) -> CheckScope {
    fn differs<K: Ord, V: PartialEq>([before, observed, now]: [&SharedMap<K, V>; 3]) -> bool {
        before.diff(observed).any(|it| it.new != now.get(it.key))
    }
    let all = [before, observed, now];
    let none = SharedMap::new();
    let conflicts = &observed.underlay.xfrm_conflicts;
    let static_hops = &observed.underlay.static_next_hops;
    let mut neighbours = (before.objects.neighbours).diff(&observed.objects.neighbours);
    CheckScope {
        xfrm: differs(all.map(|it| &it.objects.policies))
            || differs(all.map(|it| &it.objects.states))
            || (*conflicts != before.underlay.xfrm_conflicts
                && *conflicts != now.underlay.xfrm_conflicts),
        routes: differs(all.map(|it| &it.underlay.routes))
            || differs(all.map(|it| it.underlay.marked_routes.as_ref().unwrap_or(&none)))
            || (*static_hops != before.underlay.static_next_hops
                && *static_hops != now.underlay.static_next_hops)
            || neighbours.any(|(it, exists)| exists != now.objects.neighbours.contains(it)),
        ..CheckScope::default()
    }
}

/// Periodic work whose cost grows with the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audit {
    /// Refreshes the conntrack entries that the flow lease needs.
    FlowLease,
    /// Reads the maps `peers` and `vteps`, which determine where packets go and which keys they use.
    Peers,
    /// Reads all BPF maps that grow with the cluster.
    Maps,
    /// Reads the SAs and XFRM policies.
    Xfrm,
    /// Looks up the route to each peer, and reads the neighbor entries.
    Routes,
    /// Compiles the whole desired data plane, and compares the result with the known state.
    Plan,
    /// Reads the traffic counters of the SAs. This also runs in a small cluster.
    SaUsage,
}

impl Audit {
    /// If several audits are due, the first one in this list runs first.
    const ALL: [Self; 7] = [
        Self::FlowLease,
        Self::Xfrm,
        Self::Routes,
        Self::SaUsage,
        Self::Maps,
        Self::Plan,
        Self::Peers,
    ];

    /// Returns the pause after a run that took `cost` of CPU time. `hard_byte_limit` is the number
    /// of bytes after which the kernel expires an SA.
    fn interval(self, cost: Duration, hard_byte_limit: Option<u64>) -> Duration {
        /// An upper bound of the traffic to one peer, in bytes per second.
        const MAX_BYTE_RATE: u64 = 100_000_000_000;
        let (factor, min, max) = match self {
            Self::FlowLease => return FLOW_LEASE_RENEWAL_INTERVAL,
            Self::Peers => (3000, 1, 15),
            Self::Maps => (1000, 1, 300),
            // Notifications announce most changes of these parts.
            Self::Xfrm | Self::Routes => (4000, 10, 1800),
            Self::Plan => (2000, 10, 1800),
            // A rotation starts at half of the limit, and must do so before the SA expires.
            Self::SaUsage => {
                let margin = hard_byte_limit.unwrap_or(u64::MAX) / 2 / MAX_BYTE_RATE;
                (2000, 20, margin.clamp(20, 300))
            }
        };
        (cost * factor).clamp(Duration::from_secs(min), Duration::from_secs(max))
    }
}

/// The pause between two readings of the SAs' counters in a small cluster, where they are cheap.
pub const SMALL_SA_USAGE_INTERVAL: Duration = Duration::from_secs(2);

/// The pause between two renewals of the flow lease in a large cluster.
pub const FLOW_LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, Copy)]
struct AuditTimer {
    due: Duration,
    /// The earliest time to which a notification can advance `due`.
    not_before: Duration,
}

/// Schedules the audits, one at a time. All times are offsets from the agent's start.
#[derive(Debug)]
pub struct AuditScheduler([AuditTimer; Audit::ALL.len()]);

impl Default for AuditScheduler {
    fn default() -> Self {
        /// A starting agent has just read the kernel, and needs the CPU for its first requests.
        const FIRST_DELAY: Duration = Duration::from_secs(5);
        let timer = AuditTimer {
            due: FIRST_DELAY,
            not_before: Duration::ZERO,
        };
        let mut scheduler = Self([timer; Audit::ALL.len()]);
        scheduler.request(Audit::FlowLease, Duration::ZERO);
        scheduler.request(Audit::SaUsage, Duration::ZERO);
        scheduler
    }
}

impl AuditScheduler {
    /// Notifications cause at most this fraction of the time to be spent in one kind of audit.
    const NOTIFIED_PAUSE_FACTOR: u32 = 4;

    /// Returns the audit that has been due for the longest time or becomes due next, with that time.
    pub fn next(&self, is_large: bool) -> (Audit, Duration) {
        let due = |audit: Audit| {
            let AuditTimer { due, not_before } = self.0[audit as usize];
            (audit, due.max(not_before))
        };
        let all = Audit::ALL.into_iter().filter(|_| is_large).map(due);
        all.min_by_key(|(_, due)| *due)
            .unwrap_or_else(|| due(Audit::SaUsage))
    }

    /// Makes an audit due at `at`, unless it is due earlier.
    pub fn request(&mut self, audit: Audit, at: Duration) {
        let timer = &mut self.0[audit as usize];
        timer.due = timer.due.min(at);
    }

    /// Records that an audit has started. Any later request causes another run.
    pub const fn on_started(&mut self, audit: Audit) {
        self.0[audit as usize].due = Duration::MAX;
    }

    /// Records that an audit has finished after `cost` of CPU time.
    pub fn on_finished(
        &mut self,
        audit: Audit,
        now: Duration,
        cost: Duration,
        hard_byte_limit: Option<u64>,
    ) {
        self.request(audit, now + audit.interval(cost, hard_byte_limit));
        self.0[audit as usize].not_before = now + cost * Self::NOTIFIED_PAUSE_FACTOR;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        compile::compile,
        testing::{example, underlay_state},
    };

    const MS: Duration = Duration::from_millis(1);

    /// Runs the audits for a day with the costs of a cluster of 5,000 nodes. `notified` is requested
    /// after every run. Returns the start times of each audit's runs, and the share of CPU time.
    fn simulate(notified: Option<Audit>) -> ([Vec<Duration>; Audit::ALL.len()], f64) {
        let cost = |audit| match audit {
            Audit::FlowLease => 60 * MS,
            Audit::Peers => 4 * MS,
            Audit::Maps | Audit::SaUsage | Audit::Routes => 200 * MS,
            Audit::Xfrm => 500 * MS,
            Audit::Plan => 1000 * MS,
        };
        let mut scheduler = AuditScheduler::default();
        let mut starts: [Vec<Duration>; Audit::ALL.len()] = Default::default();
        let (mut now, mut busy) = (Duration::ZERO, Duration::ZERO);
        while now < Duration::from_secs(24 * 3600) {
            let (audit, due) = scheduler.next(true);
            now = now.max(due);
            starts[audit as usize].push(now);
            scheduler.on_started(audit);
            if let Some(notified) = notified {
                scheduler.request(notified, now);
            }
            now += cost(audit);
            busy += cost(audit);
            scheduler.on_finished(audit, now, cost(audit), Some(1 << 46));
        }
        (starts, busy.div_duration_f64(now))
    }

    fn longest_gap(starts: &[Duration]) -> Duration {
        starts.windows(2).map(|it| it[1] - it[0]).max().unwrap()
    }

    #[test]
    fn audits_of_idle_large_cluster_stay_within_their_cpu_budget() {
        let (_, share) = simulate(None);
        assert!(share < 0.005, "{share}");
    }

    #[test]
    fn flood_of_notifications_starves_no_audit_and_uses_a_bounded_cpu_share() {
        let (starts, share) = simulate(Some(Audit::Xfrm));
        assert!(share < 0.21, "{share}");
        let gap = |audit: Audit| longest_gap(&starts[audit as usize]).as_secs();
        assert!(gap(Audit::Xfrm) < 5);
        assert!(gap(Audit::Peers) < 17);
        assert!(gap(Audit::FlowLease) < 45);
        assert!(gap(Audit::Maps) < 305 && gap(Audit::SaUsage) < 305);
        assert!(gap(Audit::Plan) < 1805 && gap(Audit::Routes) < 1805);
    }

    #[test]
    fn low_byte_limit_keeps_sa_counters_read_often() {
        let interval = |limit| Audit::SaUsage.interval(200 * MS, limit).as_secs();
        assert_eq!([Some(1 << 30), Some(1 << 46)].map(interval), [20, 300]);
    }

    #[test]
    fn audit_ignores_the_agents_concurrent_changes_but_not_those_of_other_software() {
        let underlay = underlay_state(&example());
        let objects = compile(&example(), &underlay).unwrap().objects;
        let full = KernelSnapshot { objects, underlay };
        let mut without_sa = full.clone();
        let key = *full.objects.states.keys().next().unwrap();
        without_sa.objects.states.remove(&key);
        let mut without_route = full.clone();
        let vtep = *full.underlay.routes.keys().next().unwrap();
        without_route.underlay.routes.remove(&vtep);
        for (changed, is_xfrm) in [(&without_sa, true), (&without_route, false)] {
            for (before, now) in [(&full, changed), (changed, &full)] {
                assert!(unexplained(before, before, now).is_empty());
                assert!(unexplained(before, now, now).is_empty());
                let found = unexplained(before, now, before);
                assert_eq!((found.xfrm, found.routes), (is_xfrm, !is_xfrm));
            }
        }
    }
}
