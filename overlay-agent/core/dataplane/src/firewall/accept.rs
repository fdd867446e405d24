//! The accept rules that the agent adds to the firewall chains of other software.
//!
//! The rules match only on interface names and marks. `iptables-nft` cannot list a table that
//! contains a rule it cannot print, such as a native `ct` expression, and Docker and ufw would then
//! stop working.

use super::{Condition, Rule, Verdict};
use crate::{
    endpoint_name::GATEWAY_PREFIX,
    loopback::LOOPBACK_DEVICE,
    objects::{AcceptedTraffic, ESP_MARK, REENTRY_DEVICE},
};

/// The packet mark that the table `inet overlay_gateway` sets on replies from endpoints while they
/// pass the forward hook. It uses none of the bits that kube-proxy, Calico, Cilium and the CNI
/// plugin `portmap` test.
pub const REPLY_MARK: u32 = 0x6f;

const ALL: [AcceptedTraffic; 6] = [
    AcceptedTraffic::Reentered,
    AcceptedTraffic::ReenteredOnLoopback,
    AcceptedTraffic::Esp,
    AcceptedTraffic::FromGateway,
    AcceptedTraffic::ToGateway,
    AcceptedTraffic::ReplyFromGateway,
];

pub const fn comment(traffic: AcceptedTraffic) -> &'static str {
    match traffic {
        AcceptedTraffic::Reentered => "overlay: re-entered packets",
        AcceptedTraffic::ReenteredOnLoopback => "overlay: re-entered through lo",
        AcceptedTraffic::Esp => "overlay: ESP from peers",
        AcceptedTraffic::FromGateway => "overlay: from gateways",
        AcceptedTraffic::ToGateway => "overlay: to gateways",
        AcceptedTraffic::ReplyFromGateway => "overlay: replies from gateways",
    }
}

pub fn conditions(traffic: AcceptedTraffic) -> Vec<Condition> {
    let gateways = || vec![format!("{GATEWAY_PREFIX}*")];
    match traffic {
        AcceptedTraffic::Reentered => vec![Condition::InputInterface(vec![REENTRY_DEVICE.into()])],
        AcceptedTraffic::ReenteredOnLoopback => {
            vec![Condition::InputInterface(vec![LOOPBACK_DEVICE.into()])]
        }
        AcceptedTraffic::Esp => vec![Condition::Mark(ESP_MARK)],
        AcceptedTraffic::FromGateway => vec![Condition::InputInterface(gateways())],
        AcceptedTraffic::ToGateway => vec![Condition::OutputInterface(gateways())],
        AcceptedTraffic::ReplyFromGateway => vec![
            Condition::InputInterface(gateways()),
            Condition::Mark(REPLY_MARK),
        ],
    }
}

impl overlay_primitives::ownership::Ownership for Rule {
    /// The traffic that the rule must accept.
    type Evidence<'a> = AcceptedTraffic;

    fn is_ours(&self, traffic: AcceptedTraffic) -> bool {
        self.as_agent_rule() == Some(traffic)
    }
}

impl Rule {
    /// If this is one of the agent's accept rules, returns the traffic that it accepts. Returns
    /// `None` for a rule that an administrator wrote or edited.
    pub fn as_agent_rule(&self) -> Option<AcceptedTraffic> {
        let found = self.comment.as_deref()?;
        let traffic = ALL.into_iter().find(|traffic| comment(*traffic) == found)?;
        (self.verdict == Verdict::Accept && self.conditions == conditions(traffic))
            .then_some(traffic)
    }
}
