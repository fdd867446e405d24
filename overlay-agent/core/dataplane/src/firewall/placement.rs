//! Decides where each of the agent's accept rules belongs in a base chain of other software.
//!
//! | Traffic | Position of the accept rule |
//! |---|---|
//! | tunnel traffic between nodes | first, because it is the host's own traffic and only appears to be forwarded |
//! | egress | after all rules, so that it overrides only a default policy of drop |
//! | published ports | after all rules except a catch-all drop or reject, which it overrides like a default policy |

use overlay_primitives::ownership::Owned;

use super::{Rule, Table, UnlistedChain, Verdict};
use crate::objects::AcceptedTraffic;

/// The chain that Docker reserves for the administrator's rules.
const DOCKER_USER: &str = "DOCKER-USER";

/// How a forward chain treats packets that no specific rule has matched.
enum Fallback {
    Accept,
    /// The chain's default policy drops the packets that reach this rule index.
    Policy(usize),
    /// The rule at this index drops or rejects every packet.
    CatchAll(usize),
}

/// Returns the index at which to insert the accept rule for `traffic`, or `None` if the chain needs
/// no such rule.
pub fn position(
    table: &Table,
    chain: &str,
    traffic: AcceptedTraffic,
) -> Result<Option<usize>, UnlistedChain> {
    if traffic == AcceptedTraffic::ReenteredOnLoopback {
        return Ok(table.chain(chain)?.is_forward_hook.then_some(0));
    }
    if !traffic.is_gateway_traffic() {
        return Ok(Some(0));
    }
    Ok(match (fallback(table, chain)?, traffic) {
        (Fallback::Policy(index), AcceptedTraffic::FromGateway | AcceptedTraffic::ToGateway)
        | (
            Fallback::CatchAll(index),
            AcceptedTraffic::ReplyFromGateway | AcceptedTraffic::ToGateway,
        ) => Some(index),
        _ => None,
    })
}

/// Returns the indices of the agent's accept rules for `traffic`.
pub fn installed_indices(rules: &[Rule], traffic: AcceptedTraffic) -> Vec<usize> {
    let indices = 0..rules.len();
    indices
        .filter(|index| rules[*index].as_agent_rule() == Some(traffic))
        .collect()
}

/// Returns the agent's accept rules for `traffic`, which it may delete.
pub fn installed_rules(rules: &[Rule], traffic: AcceptedTraffic) -> Vec<Owned<Rule>> {
    let installed = installed_indices(rules, traffic).into_iter();
    let checked = installed.flat_map(|index| Owned::check(rules[index].clone(), traffic));
    checked.collect()
}

/// Whether the chain has exactly one accept rule for `traffic`, and that rule has the same effect
/// as it would at its [`position`].
pub fn is_in_place(
    table: &Table,
    chain: &str,
    traffic: AcceptedTraffic,
) -> Result<bool, UnlistedChain> {
    let rules = &table.chain(chain)?.rules;
    let [index] = installed_indices(rules, traffic)[..] else {
        return Ok(false);
    };
    if !traffic.is_gateway_traffic() {
        return Ok(rules[..index]
            .iter()
            .all(|rule| rule.as_agent_rule().is_some()));
    }
    // Rules that cannot drop packets may come after the agent's rule. Calico keeps its own accept
    // rule last, and would otherwise compete with the agent for that position.
    let is_harmless = |rule: &Rule| matches!(rule.verdict, Verdict::Accept | Verdict::Continue);
    let position = position(table, chain, traffic)?;
    Ok(position.is_some_and(|end| index < end && rules[index..end].iter().all(is_harmless)))
}

fn fallback(table: &Table, name: &str) -> Result<Fallback, UnlistedChain> {
    let chain = table.chain(name)?;
    if !chain.is_forward_hook {
        return Ok(Fallback::Accept);
    }
    let enters_docker_user = |rule: &Rule| matches!(&rule.verdict, Verdict::Jump(to) | Verdict::Goto(to) if to == DOCKER_USER);
    let first = chain.rules.iter().rposition(enters_docker_user);
    let first = first.map_or(0, |index| index + 1);
    let mut end = chain.rules.len();
    for (index, rule) in chain.rules.iter().enumerate().skip(first) {
        if !rule.conditions.is_empty() {
            continue;
        }
        match &rule.verdict {
            Verdict::Drop => return Ok(Fallback::CatchAll(index)),
            // `ufw default reject routed` puts the catch-all rule in a chain of its own.
            Verdict::Jump(to) | Verdict::Goto(to) if drops_everything(table.jump_target(to)?) => {
                return Ok(Fallback::CatchAll(index));
            }
            // In a base chain, `return` applies the policy.
            Verdict::Return => {
                end = index;
                break;
            }
            _ => {}
        }
    }
    Ok(match chain.policy_drops {
        true => Fallback::Policy(end),
        false => Fallback::Accept,
    })
}

fn drops_everything(rules: &[Rule]) -> bool {
    let first = rules.iter().find(|rule| rule.verdict != Verdict::Continue);
    first.is_some_and(|rule| rule.conditions.is_empty() && rule.verdict == Verdict::Drop)
}
