//! Accepts in the chains of legacy iptables, where its tables are in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
};

use overlay_core::dataplane::{
    endpoint_name::GATEWAY,
    objects::{ChainFamily, ForeignChain, Passing, REENTRY},
};

use super::{
    Accept, FirewallError, command,
    esp::RECEIVED,
    foreign::{OURS, comment},
};

/// Chains that filter where packets of the overlay pass.
const CHAINS: [(&str, &str, Passing); 6] = [
    ("filter", "FORWARD", Passing::Reentered),
    ("mangle", "FORWARD", Passing::Reentered),
    ("mangle", "PREROUTING", Passing::Reentered),
    ("raw", "PREROUTING", Passing::Reentered),
    ("filter", "INPUT", Passing::Esp),
    ("mangle", "INPUT", Passing::Esp),
];

/// Per family: its program, and the file that names the tables in use. Listing a table that is not
/// in use would put it in use.
const FAMILIES: [(ChainFamily, &str, &str); 2] = [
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

/// The chains of the tables in use.
pub(super) fn chains() -> Result<BTreeSet<ForeignChain>, FirewallError> {
    let mut chains = BTreeSet::new();
    for (family, _, path) in FAMILIES {
        let names = match fs::read_to_string(path) {
            Ok(names) => names,
            // A kernel without legacy iptables.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(FirewallError::Read { path, error }),
        };
        chains.extend(chains_of(family, &names));
    }
    Ok(chains)
}

fn chains_of(family: ChainFamily, names: &str) -> impl Iterator<Item = ForeignChain> {
    CHAINS
        .into_iter()
        .filter(|(table, ..)| names.lines().any(|name| name == *table))
        .map(move |(table, chain, passing)| ForeignChain {
            family,
            table: table.to_owned(),
            chain: chain.to_owned(),
            passing,
        })
}

fn program(family: ChainFamily) -> &'static str {
    FAMILIES
        .into_iter()
        .find(|(known, _, _)| *known == family)
        .map_or("iptables-legacy", |(_, program, _)| program)
}

/// Our rules. Without the program nobody can tell: then none is found, and setting one fails.
pub(super) async fn find() -> Result<BTreeMap<ForeignChain, Accept>, FirewallError> {
    let mut found = BTreeMap::new();
    for chain in chains()? {
        let arguments = ["-w", "-t", &chain.table, "-S", &chain.chain];
        let Some(output) = command::run(program(chain.family), &arguments, b"").await? else {
            continue;
        };
        if output.success {
            let listing = String::from_utf8_lossy(&output.stdout).into_owned();
            for chain in chain.for_gateways().into_iter().chain([chain]) {
                found.extend(read(&chain, &listing).map(|accept| (chain, accept)));
            }
        }
    }
    Ok(found)
}

fn condition(passing: Passing) -> Vec<String> {
    match passing {
        Passing::Reentered => vec!["-i".into(), REENTRY.into()],
        Passing::FromGateway => vec!["-i".into(), format!("{GATEWAY}+")],
        Passing::ToGateway => vec!["-o".into(), format!("{GATEWAY}+")],
        Passing::Esp => ["-m", "mark", "--mark"]
            .map(str::to_owned)
            .into_iter()
            .chain([format!("{RECEIVED:#x}")])
            .collect(),
    }
}

fn rule(passing: Passing) -> String {
    let (condition, comment) = (condition(passing).join(" "), comment(passing));
    format!("{condition} -m comment --comment \"{comment}\" -j ACCEPT")
}

/// Reads what `iptables -S CHAIN` prints.
fn read(chain: &ForeignChain, listing: &str) -> Option<Accept> {
    let append = format!("-A {} ", chain.chain);
    let rules: Vec<_> = listing
        .lines()
        .filter_map(|line| line.strip_prefix(&append))
        .collect();
    let rule = rule(chain.passing);
    let count = rules.iter().filter(|found| **found == rule).count();
    let mut first = rules.iter().take_while(|found| found.contains(OURS));
    (count > 0).then(|| Accept {
        in_force: count == 1 && first.any(|found| *found == rule),
        rules: vec![rule; count],
    })
}

/// Makes our rules, of which `found` are there, stand in `wanted` and nowhere else.
pub(super) async fn make_equal(
    wanted: &BTreeSet<ForeignChain>,
    found: &BTreeMap<ForeignChain, Accept>,
) -> Result<(), FirewallError> {
    let is_legacy = |chain: &ForeignChain| {
        matches!(chain.family, ChainFamily::LegacyIp | ChainFamily::LegacyIp6)
    };
    for (chain, accept) in found.iter().filter(|(chain, _)| is_legacy(chain)) {
        if !(accept.in_force && wanted.contains(chain)) {
            for _ in &accept.rules {
                change("-D", &[], chain).await?;
            }
        }
    }
    for chain in wanted.iter().filter(|chain| is_legacy(chain)) {
        if !found.get(chain).is_some_and(|accept| accept.in_force) {
            change("-I", &["1"], chain).await?;
        }
    }
    Ok(())
}

async fn change(verb: &str, position: &[&str], chain: &ForeignChain) -> Result<(), FirewallError> {
    let program = program(chain.family);
    let condition = condition(chain.passing);
    let mut arguments = vec!["-w", "-t", &chain.table, verb, &chain.chain];
    arguments.extend(position);
    arguments.extend(condition.iter().map(String::as_str));
    let comment = comment(chain.passing);
    arguments.extend(["-m", "comment", "--comment", comment, "-j", "ACCEPT"]);
    let output = command::run(program, &arguments, b"")
        .await?
        .ok_or(FirewallError::IptablesMissing(program))?;
    if output.success {
        return Ok(());
    }
    Err(FirewallError::Refused {
        program,
        action: format!(
            "let packets of the overlay pass chain {} of table {}",
            chain.chain, chain.table
        ),
        said: output.stderr,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_in_use_give_their_chains() {
        let chains: Vec<_> = chains_of(ChainFamily::LegacyIp, "nat\nmangle\n").collect();
        assert_eq!(chains.len(), 3);
        assert!(chains.iter().all(|chain| chain.table == "mangle"));
    }

    #[test]
    fn accept_is_in_force_only_as_the_first_rule() {
        for chain in chains_of(ChainFamily::LegacyIp, "filter\n") {
            let name = &chain.chain;
            let ours = format!("-A {name} {}\n", rule(chain.passing));
            let other = format!("-A {name} -j DOCKER-USER\n");
            let in_force = |listing: &str| read(&chain, listing).map(|accept| accept.in_force);
            let policy = format!("-P {name} DROP\n");
            assert_eq!(in_force(&format!("{policy}{ours}{other}")), Some(true));
            assert_eq!(in_force(&format!("{policy}{other}{ours}")), Some(false));
            assert_eq!(in_force(&format!("{policy}{ours}{ours}")), Some(false));
            assert_eq!(in_force(&format!("{policy}{other}")), None);
        }
    }
}
