//! Detects what others have changed in the kernel, and schedules the checks.
//!
//! The kernel is compared with the state in which the agent left it, not with the desired one. So
//! neither the agent's own changes nor a new desired data plane cause an alarm.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use super::{
    objects::{
        Objects, Table as _, address, attachment, endpoint_link, firewall, flow_table, gateway,
        link, map_entry, neighbour, policy, state, sysctl,
    },
    underlay::UnderlayState,
};

/// Describes the differences between the objects as the agent left them and as they are now. What goes with an address or a
/// device of the underlay is none, and devices that have no part in it come and go with every container.
pub fn alarms(left: &Objects, found: &Objects, underlay: &UnderlayState) -> Vec<String> {
    if left.programs.is_some() && found.programs.is_none() {
        return vec!["the BPF programs and maps are missing".to_owned()];
    }
    let (was, now) = (&left.maps, &found.maps);
    [
        left.policies.alarms(&found.policies, policy::alarm),
        left.states.alarms(&found.states, state::alarm),
        left.links.alarms(&found.links, link::alarm),
        left.firewall.alarms(&found.firewall, firewall::alarm),
        left.flow_table.alarms(&found.flow_table, flow_table::alarm),
        left.gateway_table
            .alarms(&found.gateway_table, gateway::table_alarm),
        left.unreachable
            .alarms(&found.unreachable, gateway::route_alarm),
        left.sysctls.alarms(&found.sysctls, sysctl::alarm),
        left.attachments.alarms(&found.attachments, |it, drift| {
            attachment::alarm(it, drift, underlay)
        }),
        left.addresses.alarms(&found.addresses, address::alarm),
        left.neighbours.alarms(&found.neighbours, |it, drift| {
            neighbour::alarm(it, drift, underlay)
        }),
        left.endpoints
            .alarms(&found.endpoints, endpoint_link::alarm),
        was.config.alarms(&now.config, map_entry::config_alarm),
        was.networks.alarms(&now.networks, map_entry::alarm),
        was.local_ports.alarms(&now.local_ports, map_entry::alarm),
        was.endpoints.alarms(&now.endpoints, map_entry::alarm),
        was.addresses.alarms(&now.addresses, map_entry::alarm),
        was.prefixes.alarms(&now.prefixes, map_entry::alarm),
        was.services.alarms(&now.services, map_entry::alarm),
        was.backends.alarms(&now.backends, map_entry::alarm),
        was.peers.alarms(&now.peers, map_entry::alarm),
        was.vteps.alarms(&now.vteps, map_entry::alarm),
        was.memberships.alarms(&now.memberships, map_entry::alarm),
        was.flood_lists.alarms(&now.flood_lists, map_entry::alarm),
        was.sas.alarms(&now.sas, map_entry::sa_alarm),
    ]
    .concat()
}

/// Describes devices that came and went, as with every container of other software.
pub fn devices(before: &UnderlayState, now: &UnderlayState) -> Vec<String> {
    before.devices.alarms(&now.devices, |device, drift| {
        Some(format!("underlay device {device} {drift}"))
    })
}

/// Describes changes of the underlay. They are no alarms, but they explain the steps that follow.
/// `now` has the routes to the VTEPs `asked` for alone.
pub fn underlay(
    before: &UnderlayState,
    now: &UnderlayState,
    asked: &BTreeSet<IpAddr>,
) -> Vec<String> {
    let others = |facts: &UnderlayState| -> BTreeSet<String> {
        let shared = facts.shared_port.iter();
        shared
            .flat_map(|port| port.devices.keys().cloned())
            .collect()
    };
    let mut out = others(before).alarms(&others(now), |device, drift| {
        Some(format!(
            "device {device}, which uses the same UDP port, {drift}"
        ))
    });
    let routes = before.routes.keys().chain(now.routes.keys());
    for vtep in routes.collect::<BTreeSet<_>>() {
        let (old, new) = (before.routes.get(vtep), now.routes.get(vtep));
        if old == new || !asked.contains(vtep) {
            continue;
        }
        out.push(match new {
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

/// Describes new XFRM objects of other software that affect the traffic of the overlay: an SA on
/// the agent's `if_id`, or a policy that precedes the agent's. The agent does not remove them,
/// because they belong to others.
pub fn conflicts(before: &UnderlayState, now: &UnderlayState) -> Vec<String> {
    now.xfrm_conflicts
        .iter()
        .filter(|conflict| !before.xfrm_conflicts.contains(conflict))
        .map(|conflict| format!("{}: {}", conflict.object, conflict.effect))
        .collect()
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checked {
    Complete,
    /// A step failed, or the kernel could not be observed.
    Failed,
}

/// Schedules the checks of the kernel. Times are counted from any fixed start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckPace {
    /// No check begins before this time.
    rested: Duration,
    /// When a check is due because of changes that were reported since the last one.
    heard: Option<Duration>,
    /// When a check is due if no change is reported.
    regular: Duration,
}

impl CheckPace {
    /// The time from the first report of a change to the check, because others often change several
    /// objects at once.
    pub const GATHER: Duration = Duration::from_millis(100);
    /// The time between two checks without a report. Some changes are never reported, such as those
    /// inside a container.
    pub const REGULAR: Duration = Duration::from_secs(10);
    /// The delay after a failed check, whose own steps may cause a report.
    pub const RETRY: Duration = Duration::from_secs(1);
    /// Longest pause after a check. The pause is as long as the check took, so that slow checks do
    /// not follow each other at once.
    const LONGEST_REST: Duration = Duration::from_millis(400);

    pub fn new(now: Duration) -> Self {
        Self {
            rested: now,
            heard: None,
            regular: now + Self::REGULAR,
        }
    }

    /// Notes that a change was reported.
    pub fn heard(&mut self, now: Duration) {
        self.heard.get_or_insert(now + Self::GATHER);
    }

    /// Notes that a difference was found, so that a check is due at once.
    pub fn seen(&mut self, now: Duration) {
        self.heard = Some(self.heard.map_or(now, |heard| heard.min(now)));
    }

    /// When the next check is due.
    pub fn due(&self) -> Duration {
        let asked = self.heard.map_or(self.regular, |at| at.min(self.regular));
        asked.max(self.rested)
    }

    /// Notes that a check has begun. Changes that are reported from now on cause another one.
    pub fn began(&mut self) {
        self.heard = None;
    }

    /// Notes that a check has ended. The agent's own steps are reported as changes too, so one more
    /// check follows, which finds nothing.
    pub fn ended(&mut self, now: Duration, took: Duration, checked: Checked) {
        self.regular = now + Self::REGULAR;
        self.rested = now
            + match checked {
                Checked::Complete => took.min(Self::LONGEST_REST),
                Checked::Failed => Self::RETRY,
            };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataplane::{
        objects::{Attachment, Change, Link, PolicyAction, PolicyKey, Program, StateMode, XFRM},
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

    fn repair(kernel: &mut SimulatedKernel) -> crate::dataplane::reconcile::ReconcileReport {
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
    fn nothing_changed_is_no_alarm_whatever_keys_we_know() {
        let kernel = applied();
        assert_eq!(
            alarms(&kernel.objects, &kernel.objects),
            Vec::<String>::new()
        );
    }

    #[test]
    fn a_next_hop_that_no_route_leads_to_any_more_is_no_alarm() {
        let kernel = applied();
        let mut underlay = underlay_state(&example());
        underlay.routes.clear();
        let said = super::alarms(&kernel.objects, &kernel.objects, &underlay);
        assert_eq!(said, [""; 0]);
    }

    #[test]
    fn every_loss_is_named_and_the_peer_is_closed_first_and_open_last() {
        for block in [false, true] {
            let mut kernel = applied();
            let left = kernel.objects.clone();
            let key = policy(&kernel, block);
            kernel.objects.policies.remove(&key);
            let alarms = alarms(&left, &kernel.objects);
            assert_eq!(alarms.len(), 1);
            assert!(
                alarms[0].contains(&key.to_string()) && alarms[0].ends_with("was removed"),
                "{alarms:?}"
            );
            let done = repair(&mut kernel).done;
            let words: Vec<String> = done.iter().map(ToString::to_string).collect();
            assert!(words[0].contains("no encrypted transmission"), "{words:?}");
            assert!(words.last().unwrap().contains("send in slot"), "{words:?}");
            assert_eq!(alarms_after(&left, &kernel), Vec::<String>::new());
        }
    }

    fn alarms(left: &Objects, found: &Objects) -> Vec<String> {
        super::alarms(left, found, &underlay_state(&example()))
    }

    fn alarms_after(left: &Objects, kernel: &SimulatedKernel) -> Vec<String> {
        alarms(left, &kernel.objects)
    }

    #[test]
    fn lost_sas_do_not_come_back_with_their_keys() {
        for (outbound, words) in [(true, "reuse nonces"), (false, "allow replayed packets")] {
            let mut kernel = applied();
            let mut states = kernel.objects.states.iter();
            let key = *states
                .find(|(_, state)| (state.mode == StateMode::Transport) == outbound)
                .unwrap()
                .0;
            kernel.objects.states.remove(&key);
            let report = repair(&mut kernel);
            assert!(!kernel.objects.states.contains_key(&key));
            let names_it =
                |reason: &str| reason.contains(&key.spi.to_string()) && reason.contains(words);
            assert!(
                report
                    .problems
                    .iter()
                    .any(|problem| problem.closes && names_it(&problem.reason)),
                "{report:?}"
            );
            // Only a missing outbound SA prevents sending to the peer.
            let mut peers = kernel.objects.maps.peers.values();
            assert_eq!(peers.all(|peer| peer.tx.lanes == 0), outbound);
            assert_eq!(repair(&mut kernel).done, []);
        }
    }

    #[test]
    fn without_reentry_the_peer_is_closed_until_it_is_attached_again() {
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
                objects.links.insert(XFRM.into(), altered);
            },
            |objects| {
                let firewall = objects.firewall.as_mut().unwrap();
                firewall.altered = Some("the table lacks its rules".into());
            },
        ];
        for damage in damage {
            let mut kernel = applied();
            let left = kernel.objects.clone();
            damage(&mut kernel.objects);
            let said = alarms(&left, &kernel.objects);
            assert!(
                said.len() == 1 && said[0].contains("was changed"),
                "{said:?}"
            );
            let done = repair(&mut kernel).done;
            assert!(
                done[0].to_string().contains("no encrypted transmission"),
                "{done:?}"
            );
            assert!(kernel.objects.maps.peers.values().any(|p| p.tx.lanes > 0));
        }
    }

    fn asked(facts: &UnderlayState) -> BTreeSet<IpAddr> {
        facts.routes.keys().copied().collect()
    }

    #[test]
    fn changes_of_the_underlay_are_told() {
        let before = underlay_state(&example());
        let mut gone = before.clone();
        let (vtep, _) = gone.routes.pop_first().unwrap();
        let said = underlay(&before, &gone, &asked(&before));
        assert_eq!(said, [format!("the route to {vtep} was removed")]);
        // Nothing is sent to this peer any more, so its route was not looked up.
        assert_eq!(underlay(&before, &gone, &asked(&gone)), [""; 0]);
        let mut now = before.clone();
        now.devices.insert("eth2".into());
        let route = now.routes.values_mut().next().unwrap();
        route.mtu = 1400;
        let said = underlay(&before, &now, &asked(&now));
        assert_eq!(said.len(), 1);
        assert!(said[0].contains("MTU 1400"), "{said:?}");
        assert_eq!(devices(&before, &now), ["underlay device eth2 appeared"]);
    }

    #[test]
    fn a_foreign_sa_on_our_if_id_is_an_alarm_once_and_a_warning_of_every_apply() {
        let mut kernel = applied();
        let before = underlay_state(&example());
        let mut now = before.clone();
        now.xfrm_conflicts.push(XfrmConflict {
            leaks_cleartext: false,
            object: "state 10.0.0.9 → 10.0.0.1 if_id 0x1".into(),
            effect: "it delivers to the overlay's xfrm interface".into(),
        });
        let said = conflicts(&before, &now);
        assert!(
            said.len() == 1
                && said[0].starts_with("state 10.0.0.9 → 10.0.0.1 if_id 0x1: it delivers"),
            "{said:?}"
        );
        assert_eq!(conflicts(&now, &now), [""; 0]);
        assert_eq!(underlay(&before, &now, &asked(&now)), [""; 0]);

        kernel.facts = Some(now);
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
    fn a_burst_is_one_check_soon_after_its_first_word() {
        let mut pace = CheckPace::new(Duration::ZERO);
        assert_eq!(pace.due(), CheckPace::REGULAR);
        pace.heard(1000 * MS);
        pace.heard(1090 * MS);
        assert_eq!(pace.due(), 1100 * MS);
        pace.seen(1050 * MS);
        assert_eq!(pace.due(), 1050 * MS);
        pace.began();
        pace.ended(1150 * MS, 50 * MS, Checked::Complete);
        assert_eq!(pace.due(), 1150 * MS + CheckPace::REGULAR);
    }

    #[test]
    fn our_own_steps_cause_one_more_check_and_failing_ones_no_storm() {
        let mut pace = CheckPace::new(Duration::ZERO);
        pace.began();
        pace.heard(10 * MS);
        pace.ended(500 * MS, 490 * MS, Checked::Complete);
        assert_eq!(pace.due(), 900 * MS);
        pace.began();
        pace.ended(950 * MS, 50 * MS, Checked::Complete);
        assert_eq!(pace.due(), 950 * MS + CheckPace::REGULAR);

        pace.began();
        pace.heard(960 * MS);
        pace.ended(970 * MS, 10 * MS, Checked::Failed);
        assert_eq!(pace.due(), 970 * MS + CheckPace::RETRY);
    }
}
