//! Detects changes that other software has made to the agent's kernel objects (drift), and
//! schedules the checks.
//!
//! The kernel is compared with the state in which the agent left it, not with the desired state.
//! The agent's own changes and a new desired data plane therefore never cause an alarm.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use overlay_primitives::shared_map::SharedMap;

use super::{
    audit::FLOW_LEASE_RENEWAL_INTERVAL,
    objects::{
        Change, EndpointLink, ObjectTable as _, Objects, address, attachment, endpoint_link,
        exit_routing, firewall, flow_table, gateway, link, map_entry, neighbour, policy,
        policy_routing, return_paths, state, subnet_filter, sysctl,
    },
    step::Step,
    underlay::UnderlayState,
};

/// Returns a message for each difference between the objects as the agent left them and as they are
/// observed.
///
/// Two kinds of change are ignored: objects that disappear together with an underlay address or
/// device, and changes on non-underlay devices, which appear and disappear with every container.
pub fn alarms(expected: &Objects, observed: &Objects, underlay: &UnderlayState) -> Vec<String> {
    if expected.programs.is_some() && observed.programs.is_none() {
        return vec!["the BPF programs and maps are missing".to_owned()];
    }
    let (was, now) = (&expected.maps, &observed.maps);
    [
        expected.policies.alarms(&observed.policies, policy::alarm),
        expected.states.alarms(&observed.states, state::alarm),
        expected.links.alarms(&observed.links, link::alarm),
        expected
            .firewall
            .alarms(&observed.firewall, firewall::alarm),
        expected
            .flow_table
            .alarms(&observed.flow_table, flow_table::alarm),
        expected
            .gateway_table
            .alarms(&observed.gateway_table, gateway::table_alarm),
        expected
            .unreachable
            .alarms(&observed.unreachable, gateway::route_alarm),
        expected
            .subnet_filter
            .alarms(&observed.subnet_filter, subnet_filter::alarm),
        expected
            .mark_rules
            .alarms(&observed.mark_rules, policy_routing::rule_alarm),
        expected
            .closed_tables
            .alarms(&observed.closed_tables, policy_routing::closed_table_alarm),
        expected
            .table_routes
            .alarms(&observed.table_routes, policy_routing::route_alarm),
        expected
            .return_paths
            .alarms(&observed.return_paths, return_paths::alarm),
        expected
            .exit_routing
            .alarms(&observed.exit_routing, exit_routing::alarm),
        expected.sysctls.alarms(&observed.sysctls, sysctl::alarm),
        expected
            .attachments
            .alarms(&observed.attachments, |it, drift| {
                attachment::alarm(it, drift, underlay)
            }),
        expected
            .addresses
            .alarms(&observed.addresses, address::alarm),
        expected
            .neighbours
            .alarms(&observed.neighbours, |it, drift| {
                neighbour::alarm(it, drift, underlay)
            }),
        expected
            .endpoints
            .alarms(&observed.endpoints, endpoint_link::alarm),
        was.config.alarms(&now.config, map_entry::config_alarm),
        was.networks.alarms(&now.networks, map_entry::alarm),
        was.local_ports.alarms(&now.local_ports, map_entry::alarm),
        was.endpoints.alarms(&now.endpoints, map_entry::alarm),
        was.addresses.alarms(&now.addresses, map_entry::alarm),
        was.prefixes.alarms(&now.prefixes, map_entry::alarm),
        was.services.alarms(&now.services, map_entry::alarm),
        was.backends.alarms(&now.backends, map_entry::alarm),
        was.service_ranges
            .alarms(&now.service_ranges, map_entry::alarm),
        was.published_ports
            .alarms(&now.published_ports, map_entry::alarm),
        was.peers.alarms(&now.peers, map_entry::alarm),
        was.vteps.alarms(&now.vteps, map_entry::alarm),
        was.udp_paths.alarms(&now.udp_paths, map_entry::alarm),
        was.lane_ports.alarms(&now.lane_ports, map_entry::alarm),
        was.relay_links.alarms(&now.relay_links, map_entry::alarm),
        was.memberships.alarms(&now.memberships, map_entry::alarm),
        was.flood_lists.alarms(&now.flood_lists, map_entry::alarm),
        was.sas.alarms(&now.sas, map_entry::sa_alarm),
        (was.policy.targets).alarms(&now.policy.targets, map_entry::alarm),
        (was.policy.peers).alarms(&now.policy.peers, map_entry::alarm),
        (was.policy.blocks).alarms(&now.policy.blocks, map_entry::alarm),
        (was.policy.classes).alarms(&now.policy.classes, map_entry::alarm),
        (was.policy.rules).alarms(&now.policy.rules, map_entry::alarm),
        was.bridge_ports.alarms(&now.bridge_ports, map_entry::alarm),
    ]
    .concat()
}

/// Whether `step` only restores sysctls that the host overwrites routinely. `endpoints` are the
/// pairs as they were observed before the step.
pub fn restores_sysctls(step: &Step, endpoints: &SharedMap<String, EndpointLink>) -> bool {
    match step {
        Step::Sysctl(Change::Set(path, _)) => sysctl::is_set_by_udev(path),
        Step::EndpointLink(change) => (change.value().zip(endpoints.get(change.key())))
            .is_some_and(|(desired, observed)| desired.is_intact_in(observed)),
        _ => false,
    }
}

/// Returns a message for each host device that was added or removed. This happens, for example,
/// whenever other software starts or stops a container.
pub fn device_changes(before: &UnderlayState, now: &UnderlayState) -> Vec<String> {
    before.devices.alarms(&now.devices, |device, drift| {
        Some(format!("underlay device {device} {drift}"))
    })
}

/// Returns a message for each change of the underlay. These messages are not alarms, but they
/// explain the steps that follow. Only the routes to the VTEPs in `queried` are compared, because
/// `now` contains no others.
pub fn underlay_changes(
    before: &UnderlayState,
    now: &UnderlayState,
    queried: &BTreeSet<IpAddr>,
) -> Vec<String> {
    let others = |state: &UnderlayState| -> BTreeSet<String> {
        let shared = state.shared_port.iter();
        shared
            .flat_map(|port| port.devices.keys().cloned())
            .collect()
    };
    let mut out = others(before).alarms(&others(now), |device, drift| {
        Some(format!(
            "device {device}, which uses the same UDP port, {drift}"
        ))
    });
    let routes = before.routes.diff(&now.routes);
    for change in routes.filter(|it| queried.contains(it.key)) {
        let vtep = change.key;
        out.push(match change.new {
            None => format!("the route to {vtep} was removed"),
            Some(route) => {
                let hops = route.next_hops.iter();
                let hops: Vec<_> = hops
                    .map(|hop| format!("{} on {}", hop.address, hop.device))
                    .collect();
                format!(
                    "the route to {vtep} has next hop {}, MTU {}",
                    hops.join(" or "),
                    route.mtu
                )
            }
        });
    }
    for (vtep, device) in &now.vteps {
        if before.vteps.get(vtep) != Some(device) {
            out.push(format!(
                "VTEP {vtep} is on {} with MTU {}",
                device.device, device.mtu
            ));
        }
    }
    for vtep in before.vteps.keys() {
        if !now.vteps.contains_key(vtep) {
            out.push(format!("VTEP {vtep} is no longer assigned to any device"));
        }
    }
    out
}

/// Returns a message for each new XFRM object of other software that affects overlay traffic: an SA
/// with the agent's `if_id`, or a policy that takes precedence over the agent's policies. The agent
/// does not remove such objects, because it does not own them.
pub fn new_conflicts(before: &UnderlayState, now: &UnderlayState) -> Vec<String> {
    now.xfrm_conflicts
        .iter()
        .filter(|conflict| !before.xfrm_conflicts.contains(conflict))
        .map(|conflict| format!("{}: {}", conflict.object, conflict.effect))
        .collect()
}

/// The result of a drift check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckOutcome {
    Complete,
    /// A step failed, or the kernel could not be observed.
    Failed,
}

/// Schedules the drift checks. All times are offsets from an arbitrary fixed instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckScheduler {
    /// The earliest time at which the next check may start.
    not_before: Duration,
    /// When a check is due because of the change notifications received since the last check.
    notified: Option<Duration>,
    /// When the next periodic check is due.
    periodic_at: Duration,
    /// When the next inspection is due.
    inspection_at: Duration,
}

impl CheckScheduler {
    /// The delay from the first change notification to the check. Other software often changes
    /// several objects in quick succession.
    pub const DEBOUNCE_DELAY: Duration = Duration::from_millis(100);
    /// The interval between periodic checks. They detect changes that cause no notification, such
    /// as changes inside a container.
    pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
    /// An inspection starts with the last poll before the periodic check that it replaces.
    const INSPECTION_INTERVAL: Duration =
        Self::CHECK_INTERVAL.saturating_sub(Duration::from_secs(1));
    /// The minimum delay after a failed check. The check's own steps may trigger notifications,
    /// which must not cause a busy loop.
    pub const RETRY_DELAY: Duration = Duration::from_secs(1);
    /// Upper limit of the pause after a check. The pause is as long as the check took, so that slow
    /// checks do not run back to back.
    const MAX_COOLDOWN: Duration = Duration::from_millis(400);

    pub fn new(now: Duration) -> Self {
        Self {
            not_before: now,
            notified: None,
            periodic_at: now + Self::CHECK_INTERVAL,
            inspection_at: now + Self::INSPECTION_INTERVAL,
        }
    }

    /// Records a change notification. A check becomes due [`Self::DEBOUNCE_DELAY`] after the first
    /// one.
    pub fn notified(&mut self, now: Duration) {
        self.notified.get_or_insert(now + Self::DEBOUNCE_DELAY);
    }

    /// Records that drift was found, so that a check becomes due immediately.
    pub fn on_drift_found(&mut self, now: Duration) {
        self.notified = Some(self.notified.map_or(now, |due| due.min(now)));
    }

    /// When the next check is due.
    pub fn next_check_at(&self) -> Duration {
        let earliest = self
            .notified
            .map_or(self.periodic_at, |at| at.min(self.periodic_at));
        earliest.max(self.not_before)
    }

    /// Starts an inspection if one is due, and returns whether it did. `check_age` is the time since
    /// the last complete check. Only a check renews the flow lease, so no inspection may delay that.
    pub fn start_inspection(&mut self, now: Duration, check_age: Duration) -> bool {
        let is_due = self.inspection_at <= now
            && check_age + Self::CHECK_INTERVAL < FLOW_LEASE_RENEWAL_INTERVAL;
        if is_due {
            self.inspection_at = now + Self::INSPECTION_INTERVAL;
        }
        is_due
    }

    /// Postpones the periodic check, because an inspection has found no change.
    pub fn on_inspection_passed(&mut self, now: Duration) {
        self.on_check_finished(now, Duration::ZERO, CheckOutcome::Complete);
    }

    /// Records that a check has started. Any later notification schedules another check.
    pub fn on_check_started(&mut self) {
        self.notified = None;
    }

    /// Records that a check has finished. The agent's own steps also trigger notifications, so a
    /// check that made repairs is followed by one more check, which finds nothing.
    pub fn on_check_finished(&mut self, now: Duration, elapsed: Duration, outcome: CheckOutcome) {
        self.periodic_at = now + Self::CHECK_INTERVAL;
        self.inspection_at = now + Self::INSPECTION_INTERVAL;
        self.not_before = now
            + match outcome {
                CheckOutcome::Complete => elapsed.min(Self::MAX_COOLDOWN),
                CheckOutcome::Failed => Self::RETRY_DELAY,
            };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            Attachment, Change, Link, PolicyAction, PolicyKey, Program, StateMode, XFRM_DEVICE,
        },
        problem::Problem,
        reconcile::reconcile,
        step::Step,
        testing::{SimulatedKernel, example, expect_ready, underlay_state},
        underlay::XfrmConflict,
    };

    fn applied() -> SimulatedKernel {
        let mut kernel = SimulatedKernel::default();
        repair(&mut kernel);
        kernel
    }

    fn repair(kernel: &mut SimulatedKernel) -> crate::reconcile::ReconcileReport {
        expect_ready(reconcile(kernel, &example(), || false)).unwrap()
    }

    fn policy(kernel: &SimulatedKernel, block: bool) -> PolicyKey {
        let mut policies = kernel.objects.policies.iter();
        *policies
            .find(|(_, policy)| (policy.action == PolicyAction::Block) == block)
            .unwrap()
            .0
    }

    #[test]
    fn passed_inspections_postpone_checks_only_until_the_flow_lease_is_due() {
        for passes in [true, false] {
            let mut scheduler = CheckScheduler::new(Duration::ZERO);
            let mut polls = (0..200).map(|it| Duration::from_millis(800) * it);
            let check = polls.find(|&now| {
                if scheduler.start_inspection(now, now) && passes {
                    scheduler.on_inspection_passed(now);
                }
                scheduler.next_check_at() <= now
            });
            let is_postponed = check.unwrap() > CheckScheduler::CHECK_INTERVAL * 2;
            assert_eq!(is_postponed, passes);
            assert!(scheduler.next_check_at() <= FLOW_LEASE_RENEWAL_INTERVAL);
        }
    }

    #[test]
    fn unchanged_kernel_raises_no_alarm() {
        let kernel = applied();
        assert_eq!(
            alarms(&kernel.objects, &kernel.objects),
            Vec::<String>::new()
        );
    }

    #[test]
    fn sysctls_that_udev_overwrites_are_restored_without_an_alarm() {
        let mut kernel = applied();
        let expected = kernel.objects.clone();
        let path = "net/ipv4/conf/ovl-in/rp_filter";
        kernel.objects.sysctls.insert(path.into(), "1".into());
        for link in kernel.objects.endpoints.values_mut() {
            link.has_overwritten_sysctls = true;
        }
        assert_eq!(alarms_after(&expected, &kernel), [""; 0]);
        let mut observed = kernel.objects.endpoints.clone();
        let done = repair(&mut kernel).done;
        assert_eq!(done.len(), 1 + observed.len(), "{done:?}");
        assert!(done.iter().all(|step| restores_sysctls(step, &observed)));
        assert_eq!(kernel.objects, expected);

        // Overwritten sysctls do not hide another change of the same pair.
        observed.values_mut().next().unwrap().mtu -= 1;
        assert!(!done.iter().all(|step| restores_sysctls(step, &observed)));
        kernel.objects.endpoints = observed;
        assert_eq!(alarms_after(&expected, &kernel).len(), 1);
    }

    #[test]
    fn next_hop_that_no_route_uses_raises_no_drift_alarm() {
        let kernel = applied();
        let mut underlay = underlay_state(&example());
        underlay.routes.clear();
        let messages = super::alarms(&kernel.objects, &kernel.objects, &underlay);
        assert_eq!(messages, [""; 0]);
    }

    #[test]
    fn removed_policy_is_reported_and_peer_is_closed_during_repair() {
        for block in [false, true] {
            let mut kernel = applied();
            let expected = kernel.objects.clone();
            let key = policy(&kernel, block);
            kernel.objects.policies.remove(&key);
            let alarms = alarms(&expected, &kernel.objects);
            assert_eq!(alarms.len(), 1);
            assert!(
                alarms[0].contains(&key.to_string()) && alarms[0].ends_with("was removed"),
                "{alarms:?}"
            );
            let done = repair(&mut kernel).done;
            let text: Vec<String> = done.iter().map(ToString::to_string).collect();
            assert!(text[0].contains("no encrypted transmission"), "{text:?}");
            assert!(text.last().unwrap().contains("send in slot"), "{text:?}");
            assert_eq!(alarms_after(&expected, &kernel), Vec::<String>::new());
        }
    }

    fn alarms(expected: &Objects, observed: &Objects) -> Vec<String> {
        super::alarms(expected, observed, &underlay_state(&example()))
    }

    fn alarms_after(expected: &Objects, kernel: &SimulatedKernel) -> Vec<String> {
        alarms(expected, &kernel.objects)
    }

    #[test]
    fn deleted_netkit_detour_is_used_again_after_its_program_and_closes_no_peer() {
        let mut kernel = applied();
        let underlay = kernel.underlay.insert(underlay_state(&example()));
        underlay.features.netkit = true;
        repair(&mut kernel);
        let expected = kernel.objects.clone();
        let removal = Step::Link(Change::Remove(crate::objects::WRAP_DEVICE.into()));
        kernel.objects.apply(&removal);
        let done = repair(&mut kernel).done;
        let is_ordered = matches!(
            done[..],
            [Step::Link(_), Step::Attachment(_), Step::Config(_)]
        );
        assert!(is_ordered, "{done:?}");
        assert_eq!(kernel.objects, expected);
    }

    #[test]
    fn removed_sas_are_not_reinstalled_with_the_same_key() {
        for (outbound, text) in [(true, "reuse nonces"), (false, "allow replayed packets")] {
            let mut kernel = applied();
            let mut states = kernel.objects.states.iter();
            let key = *states
                .find(|(_, state)| (state.mode == StateMode::Transport) == outbound)
                .unwrap()
                .0;
            kernel.objects.states.remove(&key);
            let report = repair(&mut kernel);
            assert!(!kernel.objects.states.contains_key(&key));
            let mentions_sa =
                |reason: &str| reason.contains(&key.spi.to_string()) && reason.contains(text);
            assert!(
                report
                    .problems
                    .iter()
                    .any(|problem| problem.closes && mentions_sa(&problem.reason)),
                "{report:?}"
            );
            // Only a missing outbound SA prevents sending to the peer.
            let peers = &kernel.objects.maps.peers;
            assert_eq!(peers.values().all(|peer| peer.tx.lanes == 0), outbound);
            assert_eq!(repair(&mut kernel).done, []);
        }
    }

    #[test]
    fn peer_is_closed_until_detached_reentry_program_is_reattached() {
        let mut kernel = applied();
        let reentry = |a: &Attachment| a.program == Program::Reentry;
        kernel.objects.attachments.retain(|a| !reentry(a));
        let done = repair(&mut kernel).done;
        let closed = |step: &Step| step.to_string().contains("no encrypted transmission");
        let position = |found: &dyn Fn(&Step) -> bool| done.iter().position(found).unwrap();
        let attached =
            position(&|step| matches!(step, Step::Attachment(Change::Set(a, ())) if reentry(a)));
        let opened = position(&|step| step.to_string().contains("send in slot"));
        assert!(closed(&done[0]) && attached < opened, "{done:?}");
    }

    #[test]
    fn altered_devices_and_a_flushed_firewall_close_the_peer_until_repaired() {
        let damage: [fn(&mut Objects); 2] = [
            |objects| {
                let altered = Link::Altered("it is down".into());
                objects.links.insert(XFRM_DEVICE.into(), altered);
            },
            |objects| {
                let firewall = objects.firewall.as_mut().unwrap();
                firewall.altered = Some("the table lacks its rules".into());
            },
        ];
        for damage in damage {
            let mut kernel = applied();
            let expected = kernel.objects.clone();
            damage(&mut kernel.objects);
            let messages = alarms(&expected, &kernel.objects);
            assert!(
                messages.len() == 1 && messages[0].contains("was changed"),
                "{messages:?}"
            );
            let done = repair(&mut kernel).done;
            assert!(
                done[0].to_string().contains("no encrypted transmission"),
                "{done:?}"
            );
            assert!(kernel.objects.maps.peers.values().any(|p| p.tx.lanes > 0));
        }
    }

    fn route_destinations(state: &UnderlayState) -> BTreeSet<IpAddr> {
        state.routes.keys().copied().collect()
    }

    #[test]
    fn underlay_changes_are_reported() {
        let before = underlay_state(&example());
        let mut without_route = before.clone();
        let vtep = *before.routes.keys().next().unwrap();
        without_route.routes.remove(&vtep);
        let messages = underlay_changes(&before, &without_route, &route_destinations(&before));
        assert_eq!(messages, [format!("the route to {vtep} was removed")]);
        // This node has stopped sending to the peer, so the peer's route was not looked up.
        assert_eq!(
            underlay_changes(&before, &without_route, &route_destinations(&without_route)),
            [""; 0]
        );
        let mut now = before.clone();
        now.devices.insert("eth2".into());
        let route = now.routes.values_mut().next().unwrap();
        route.mtu = 1400;
        let messages = underlay_changes(&before, &now, &route_destinations(&now));
        assert_eq!(messages.len(), 1);
        assert!(messages[0].contains("MTU 1400"), "{messages:?}");
        assert_eq!(
            device_changes(&before, &now),
            ["underlay device eth2 appeared"]
        );
    }

    #[test]
    fn foreign_sa_on_our_if_id_alarms_once_and_warns_on_every_apply() {
        let mut kernel = applied();
        let before = underlay_state(&example());
        let mut now = before.clone();
        now.xfrm_conflicts.push(XfrmConflict {
            leaks_cleartext: false,
            object: "state 10.0.0.9 → 10.0.0.1 if_id 0x1".into(),
            effect: "it delivers to the overlay's xfrm interface".into(),
        });
        let messages = new_conflicts(&before, &now);
        assert!(
            messages.len() == 1
                && messages[0].starts_with("state 10.0.0.9 → 10.0.0.1 if_id 0x1: it delivers"),
            "{messages:?}"
        );
        assert_eq!(new_conflicts(&now, &now), [""; 0]);
        assert_eq!(
            underlay_changes(&before, &now, &route_destinations(&now)),
            [""; 0]
        );

        kernel.underlay = Some(now);
        let report = repair(&mut kernel);
        assert_eq!(report.done, []);
        assert!(report.is_complete());
        let warning = |problem: &Problem| {
            let text = problem.to_string();
            text.contains("warning") && text.contains("state 10.0.0.9")
        };
        assert!(report.problems.iter().any(warning), "{report:?}");
    }

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn notification_burst_is_debounced_into_one_check() {
        let mut scheduler = CheckScheduler::new(Duration::ZERO);
        assert_eq!(scheduler.next_check_at(), CheckScheduler::CHECK_INTERVAL);
        scheduler.notified(1000 * MS);
        scheduler.notified(1090 * MS);
        assert_eq!(scheduler.next_check_at(), 1100 * MS);
        scheduler.on_drift_found(1050 * MS);
        assert_eq!(scheduler.next_check_at(), 1050 * MS);
        scheduler.on_check_started();
        scheduler.on_check_finished(1150 * MS, 50 * MS, CheckOutcome::Complete);
        assert_eq!(
            scheduler.next_check_at(),
            1150 * MS + CheckScheduler::CHECK_INTERVAL
        );
    }

    #[test]
    fn agent_changes_trigger_one_more_drift_check_and_failed_checks_back_off() {
        let mut scheduler = CheckScheduler::new(Duration::ZERO);
        scheduler.on_check_started();
        scheduler.notified(10 * MS);
        scheduler.on_check_finished(500 * MS, 490 * MS, CheckOutcome::Complete);
        assert_eq!(scheduler.next_check_at(), 900 * MS);
        scheduler.on_check_started();
        scheduler.on_check_finished(950 * MS, 50 * MS, CheckOutcome::Complete);
        assert_eq!(
            scheduler.next_check_at(),
            950 * MS + CheckScheduler::CHECK_INTERVAL
        );

        scheduler.on_check_started();
        scheduler.notified(960 * MS);
        scheduler.on_check_finished(970 * MS, 10 * MS, CheckOutcome::Failed);
        assert_eq!(
            scheduler.next_check_at(),
            970 * MS + CheckScheduler::RETRY_DELAY
        );
    }
}
