//! Decides whether a table that only its owner can change may drop tunnel traffic.
//!
//! Such a table, like firewalld's, sorts packets into zones by rules that the model describes only
//! in part. The decision therefore looks for the rules that [`OwnedTable::remedy`] leads to,
//! anywhere in the table.

use super::{Condition, Rule, Table, Verdict};
use crate::objects::{AcceptedTraffic, ForeignChain, OwnedTable, REENTRY_DEVICE};

/// The IP protocol number of ESP.
const ESP: u8 = 50;

/// Returns those of the table's base `chains` that may drop tunnel traffic, or `None` if there are
/// none. `table` must hold all chains.
pub fn find_blocking<'a>(
    name: &str,
    table: &Table,
    chains: impl Iterator<Item = &'a ForeignChain>,
) -> Option<OwnedTable> {
    let rules = || table.chains.values().flat_map(|chain| &chain.rules);
    let drops = table.chains.values().any(|chain| chain.policy_drops)
        || rules().any(|rule| rule.verdict == Verdict::Drop);
    let blocking = chains.filter(|chain| drops && !rules().any(|it| allows(it, chain.traffic)));
    let owned = OwnedTable {
        name: name.to_owned(),
        chains: blocking.map(|chain| chain.chain.clone()).collect(),
    };
    (!owned.chains.is_empty()).then_some(owned)
}

fn allows(rule: &Rule, traffic: AcceptedTraffic) -> bool {
    let mut conditions = rule.conditions.iter();
    conditions.any(|condition| match (condition, traffic) {
        (Condition::InputInterface(names), AcceptedTraffic::Reentered) => {
            rule.verdict != Verdict::Drop && names.iter().any(|name| name == REENTRY_DEVICE)
        }
        (Condition::Protocol(protocols), AcceptedTraffic::Esp) => {
            rule.verdict == Verdict::Accept && protocols.contains(&ESP)
        }
        _ => false,
    })
}
