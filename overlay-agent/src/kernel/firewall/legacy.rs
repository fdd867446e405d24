//! Manages the overlay's accept rules in the legacy iptables tables that are active on the host.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs, io,
};

use overlay_core::{
    dataplane::objects::{AcceptedTraffic, ChainFamily, ForeignChain},
    firewall::{Table, placement},
};
use overlay_protocols::firewall::iptables;

use super::{AcceptRuleState, FirewallError, command, listed::Tables};

/// The built-in chains that can drop overlay traffic, as table, chain and kind of traffic.
const CHAINS: [(&str, &str, AcceptedTraffic); 6] = [
    ("filter", "FORWARD", AcceptedTraffic::Reentered),
    ("mangle", "FORWARD", AcceptedTraffic::Reentered),
    ("mangle", "PREROUTING", AcceptedTraffic::Reentered),
    ("raw", "PREROUTING", AcceptedTraffic::Reentered),
    ("filter", "INPUT", AcceptedTraffic::Esp),
    ("mangle", "INPUT", AcceptedTraffic::Esp),
];

/// Each family's iptables program and the file that lists its active tables. The file is checked
/// first, because listing an inactive table with iptables would activate it.
pub(super) const FAMILIES: [(ChainFamily, &str, &str); 2] = [
    (
        ChainFamily::LegacyIp,
        "iptables-legacy",
        "/proc/thread-self/net/ip_tables_names",
    ),
    (
        ChainFamily::LegacyIp6,
        "ip6tables-legacy",
        "/proc/thread-self/net/ip6_tables_names",
    ),
];

/// Returns the chains of [`CHAINS`] whose tables are active.
pub(super) fn chains() -> Result<BTreeSet<ForeignChain>, FirewallError> {
    let mut chains = BTreeSet::new();
    for (family, _, path) in FAMILIES {
        let names = match fs::read_to_string(path) {
            Ok(names) => names,
            // The kernel has no legacy iptables support.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(FirewallError::Read { path, error }),
        };
        chains.extend(chains_for_tables(family, &names));
    }
    Ok(chains)
}

fn chains_for_tables(family: ChainFamily, names: &str) -> impl Iterator<Item = ForeignChain> {
    CHAINS
        .into_iter()
        .filter(|(table, ..)| names.lines().any(|name| name == *table))
        .map(move |(table, chain, traffic)| ForeignChain {
            family,
            table: table.to_owned(),
            chain: chain.to_owned(),
            traffic,
        })
}

fn program(family: ChainFamily) -> &'static str {
    FAMILIES
        .into_iter()
        .find(|(known, _, _)| *known == family)
        .map_or("iptables-legacy", |(_, program, _)| program)
}

/// Lists the tables that contain `chains`. The kernel only returns whole tables, but the large
/// `nat` table with kube-proxy's backends is never needed.
pub(super) async fn list_tables(chains: &BTreeSet<ForeignChain>) -> Result<Tables, FirewallError> {
    let mut tables = Tables::new();
    for chain in chains {
        if let Entry::Vacant(entry) = tables.entry((chain.family, chain.table.clone())) {
            entry.insert(list_table(chain).await?);
        }
    }
    Ok(tables)
}

/// Lists the table that contains `chain`. If iptables is missing or fails, the table counts as
/// empty, and the error appears when a rule is added.
async fn list_table(chain: &ForeignChain) -> Result<Table, FirewallError> {
    let arguments = ["-w", "-t", &chain.table, "-S"];
    let output = command::run(program(chain.family), &arguments, b"").await?;
    let listing = output.filter(|it| it.success).map(|it| it.stdout);
    let listing = listing.unwrap_or_default();
    Ok(iptables::parse(&String::from_utf8_lossy(&listing)))
}

/// Places an accept rule at the correct position in each chain of `desired`, and removes the other
/// rules in `found`.
pub(super) async fn sync_accept_rules(
    desired: &BTreeSet<ForeignChain>,
    found: &BTreeMap<ForeignChain, AcceptRuleState>,
) -> Result<(), FirewallError> {
    for (chain, accept) in found {
        let is_legacy = matches!(chain.family, ChainFamily::LegacyIp | ChainFamily::LegacyIp6);
        let is_desired = desired.contains(chain);
        if is_legacy && !(accept.in_place && is_desired) {
            replace_accept_rule(chain, is_desired).await?;
        }
    }
    Ok(())
}

/// Removes all installed copies of an accept rule. If `is_desired`, also inserts one copy at the
/// correct position.
async fn replace_accept_rule(chain: &ForeignChain, is_desired: bool) -> Result<(), FirewallError> {
    // List the table again, because every change shifts the rule indices.
    let table = list_table(chain).await?;
    let rules = table.chain(&chain.chain).map_or(&[][..], |it| &it.rules);
    let installed = placement::installed_indices(rules, chain.traffic);
    let position = placement::position(&table, &chain.chain, chain.traffic);
    let position = position.ok().flatten().filter(|_| is_desired);
    let earlier = installed.partition_point(|index| Some(*index) < position);
    // `-D` deletes the first matching rule. If all copies precede the new position, the new rule
    // can be inserted before they are deleted, which avoids packet loss.
    let inserts_first = earlier == installed.len();
    let insert = async |shift: usize| match position {
        None => Ok(()),
        Some(end) if end == rules.len() && chain.traffic.is_gateway_traffic() => {
            run_rule_command("-A", &[], chain).await
        }
        Some(index) => run_rule_command("-I", &[&(index - shift + 1).to_string()], chain).await,
    };
    if inserts_first {
        insert(0).await?;
    }
    for _ in &installed {
        run_rule_command("-D", &[], chain).await?;
    }
    if !inserts_first {
        insert(earlier).await?;
    }
    Ok(())
}

async fn run_rule_command(
    verb: &str,
    position: &[&str],
    chain: &ForeignChain,
) -> Result<(), FirewallError> {
    let program = program(chain.family);
    let rule = iptables::accept_arguments(chain.traffic);
    let mut arguments = vec!["-w", "-t", &chain.table, verb, &chain.chain];
    arguments.extend(position);
    arguments.extend(rule.iter().map(String::as_str));
    let output = command::run(program, &arguments, b"")
        .await?
        .ok_or(FirewallError::IptablesMissing(program))?;
    if output.success {
        return Ok(());
    }
    Err(FirewallError::CommandFailed {
        program,
        action: format!(
            "allow overlay traffic in chain {} of table {}",
            chain.chain, chain.table
        ),
        stderr: output.stderr,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chains_of_active_legacy_iptables_tables_are_listed() {
        let chains: Vec<_> = chains_for_tables(ChainFamily::LegacyIp, "nat\nmangle\n").collect();
        assert_eq!(chains.len(), 3);
        assert!(chains.iter().all(|chain| chain.table == "mangle"));
    }
}
