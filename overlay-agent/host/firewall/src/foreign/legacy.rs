//! The [`Backend`] for the legacy iptables tables that are active on the host.
//!
//! The tables are listed with `iptables-legacy-save`, which does not take the lock that kube-proxy
//! holds while it replaces its rules. The large `nat` table is never listed that way.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::Duration,
};

use overlay_dataplane::{
    firewall::{Table, UnlistedChain, placement},
    objects::{AcceptedTraffic, ChainFamily, ForeignChain},
};
use overlay_nftables::listing::iptables;
use overlay_subprocess::{Limits, RunError};
use tokio::sync::Notify;

use super::{
    copying_tables::CopyingTables,
    legacy_names::{ActiveTables, active_tables},
    legacy_size::{self, FAMILIES, TableVersion},
    state::{Backend, Overview},
};
use crate::{FirewallError, packet_copies::CopySource};

/// The kernel sends no notifications for legacy iptables, so the table versions are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// How long iptables waits for its lock, in seconds.
const LOCK_TIMEOUT: &str = "20";
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(30),
    stdout_bytes: 64 << 20,
};

/// The built-in chains that can drop overlay traffic, as table, chain and kind of traffic.
const CHAINS: [(&str, &str, AcceptedTraffic); 6] = [
    ("filter", "FORWARD", AcceptedTraffic::Reentered),
    ("mangle", "FORWARD", AcceptedTraffic::Reentered),
    ("mangle", "PREROUTING", AcceptedTraffic::Reentered),
    ("raw", "PREROUTING", AcceptedTraffic::Reentered),
    ("filter", "INPUT", AcceptedTraffic::Esp),
    ("mangle", "INPUT", AcceptedTraffic::Esp),
];

type TableKey = (ChainFamily, String);

#[derive(Default)]
pub(super) struct LegacyIptables {
    listings: BTreeMap<TableKey, Listing>,
    copying: CopyingTables,
    /// The tables in the last overview.
    active: ActiveTables,
}

struct Listing {
    /// The last successful listing, or an empty table.
    table: Table,
    /// The table's version just before the last attempt to list it.
    version: Option<TableVersion>,
    is_stale: bool,
    /// Whether the last attempt failed although the program is installed.
    has_failed: bool,
}

impl LegacyIptables {
    /// Returns the listing of the table that contains `chain`, after renewing it if necessary.
    fn listing(&mut self, chain: &ForeignChain) -> &Listing {
        let key = (chain.family, chain.table.clone());
        let listing = self.listings.entry(key).or_insert_with(|| Listing {
            table: iptables::parse(""),
            version: None,
            is_stale: true,
            has_failed: false,
        });
        if std::mem::take(&mut listing.is_stale) {
            listing.version = legacy_size::table_version(chain.family, &chain.table);
            let had_failed = std::mem::take(&mut listing.has_failed);
            match list_table(chain) {
                Ok(table) => listing.table = table,
                // A table can be active without being in use. The error appears when a rule is added.
                Err(FirewallError::IptablesMissing(_)) => {}
                Err(error) => {
                    listing.has_failed = true;
                    if !had_failed {
                        tracing::warn!(%error, "failed to read the legacy iptables rules; retrying");
                    }
                }
            }
        }
        listing
    }

    /// Marks the tables whose version has changed. Returns whether any table must be listed.
    fn poll(&mut self, chains: &BTreeSet<ForeignChain>) -> bool {
        for ((family, name), listing) in &mut self.listings {
            listing.is_stale |= legacy_size::table_version(*family, name) != listing.version;
        }
        chains.iter().any(|chain| {
            let listing = self.listings.get(&(chain.family, chain.table.clone()));
            listing.is_none_or(|listing| listing.is_stale)
        })
    }
}

impl Backend for LegacyIptables {
    fn open(_: Arc<Notify>) -> Result<Self, FirewallError> {
        Ok(Self::default())
    }

    fn is_unused(&self) -> bool {
        self.active.iter().all(String::is_empty)
    }

    async fn changed(&mut self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let active = active_tables().unwrap_or_default();
            if self.poll(&chains(&active))
                || self.active != active
                || self.copying.has_changed(&active)
            {
                return;
            }
        }
    }

    fn invalidate(&mut self) {
        for listing in self.listings.values_mut() {
            listing.is_stale = true;
        }
    }

    fn overview(&mut self) -> Result<Overview, FirewallError> {
        let names = active_tables()?;
        self.active.clone_from(&names);
        let writable = chains(&names);
        let unreadable = writable.iter().filter(|it| self.listing(it).has_failed);
        Ok(Overview {
            unreadable: unreadable.cloned().collect(),
            writable,
            has_nat: names.iter().flat_map(|it| it.lines()).any(|it| it == "nat"),
            ..Overview::default()
        })
    }

    fn copy_source(&mut self) -> Option<CopySource> {
        self.copying.find()
    }

    fn evaluate<T>(
        &mut self,
        base: &ForeignChain,
        decision: impl Fn(&Table) -> Result<T, UnlistedChain>,
    ) -> Result<T, FirewallError> {
        let decided = decision(&self.listing(base).table);
        Ok(decided.expect("an iptables listing has all chains of its table"))
    }

    fn replace_accept_rule(
        &mut self,
        chain: &ForeignChain,
        is_desired: bool,
    ) -> Result<(), FirewallError> {
        if let Some(listing) = self.listings.get_mut(&(chain.family, chain.table.clone())) {
            listing.is_stale = true;
        }
        replace_accept_rule(chain, is_desired)
    }
}

/// Returns the chains of [`CHAINS`] whose tables are active.
fn chains(active: &ActiveTables) -> BTreeSet<ForeignChain> {
    let lists = FAMILIES.into_iter().zip(active);
    (lists.flat_map(|((family, _), names)| chains_for_tables(family, names))).collect()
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

/// Lists the table that contains `chain`.
fn list_table(chain: &ForeignChain) -> Result<Table, FirewallError> {
    let program = match chain.family {
        ChainFamily::LegacyIp6 => "ip6tables-legacy-save",
        _ => "iptables-legacy-save",
    };
    let action = format!("list table {}", chain.table);
    let listing = run(program, &["-t", &chain.table], action)?;
    Ok(iptables::parse(&String::from_utf8_lossy(&listing)))
}

/// Removes all installed copies of an accept rule. If `is_desired`, also inserts one copy at the
/// correct position.
fn replace_accept_rule(chain: &ForeignChain, is_desired: bool) -> Result<(), FirewallError> {
    // List the table again, because every change shifts the rule indices.
    let table = list_table(chain)?;
    let rules = table.chain(&chain.chain).map_or(&[][..], |it| &it.rules);
    let installed = placement::installed_indices(rules, chain.traffic);
    let position = placement::position(&table, &chain.chain, chain.traffic);
    let position = position.ok().flatten().filter(|_| is_desired);
    let earlier = installed.partition_point(|index| Some(*index) < position);
    // `-D` deletes the first matching rule. If all copies precede the new position, the new rule
    // can be inserted before they are deleted, which avoids packet loss.
    let inserts_first = earlier == installed.len();
    let insert = |shift: usize| match position {
        None => Ok(()),
        Some(end) if end == rules.len() && chain.traffic.is_gateway_traffic() => {
            run_rule_command("-A", &[], chain)
        }
        Some(index) => run_rule_command("-I", &[&(index - shift + 1).to_string()], chain),
    };
    if inserts_first {
        insert(0)?;
    }
    // The command includes the agent's comment, so foreign rules do not match.
    for _owned in placement::installed_rules(rules, chain.traffic) {
        run_rule_command("-D", &[], chain)?;
    }
    if !inserts_first {
        insert(earlier)?;
    }
    Ok(())
}

fn run_rule_command(
    verb: &str,
    position: &[&str],
    chain: &ForeignChain,
) -> Result<(), FirewallError> {
    let program = match chain.family {
        ChainFamily::LegacyIp6 => "ip6tables-legacy",
        _ => "iptables-legacy",
    };
    let rule = iptables::accept_arguments(chain.traffic);
    let mut arguments = vec!["-w", LOCK_TIMEOUT, "-t", &chain.table, verb, &chain.chain];
    arguments.extend(position);
    arguments.extend(rule.iter().map(String::as_str));
    let action = format!(
        "allow overlay traffic in chain {} of table {}",
        chain.chain, chain.table
    );
    run(program, &arguments, action).map(drop)
}

/// Returns the program's standard output. `action` describes the command in error messages.
fn run(
    program: &'static str,
    arguments: &[&str],
    action: String,
) -> Result<Vec<u8>, FirewallError> {
    let path = find_program(program).ok_or(FirewallError::IptablesMissing(program))?;
    let mut command = Command::new(path);
    command.args(arguments).env("LC_ALL", "C");
    match overlay_subprocess::run(&mut command, b"", LIMITS) {
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(FirewallError::CommandFailed {
            program,
            action,
            stderr: output.failure_reason(),
        }),
        Err(RunError::NotInstalled) => Err(FirewallError::IptablesMissing(program)),
        Err(error) => Err(FirewallError::Run { program, error }),
    }
}

/// Searches `PATH` and then the sbin directories, which not every user's `PATH` includes.
fn find_program(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let mut paths = directories.map(|directory| directory.join(program));
    paths.find(|path| path.is_absolute() && path.is_file())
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
