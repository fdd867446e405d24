//! Finds other software's nftables chains that overlay traffic traverses, and builds the commands
//! that add and remove accept rules in them.

use std::collections::BTreeSet;

use overlay_core::{
    dataplane::{
        endpoint_name::GATEWAY_PREFIX,
        objects::{AcceptedTraffic, ChainFamily, ForeignChain, OwnedTable, REENTRY_DEVICE},
    },
    firewall::accept::comment,
};
use overlay_protocols::firewall::nftables;
use serde_json::{Value, json};

use super::{AcceptRuleState, nft::family_name, own};

/// Returns the foreign base chains of type `filter` at the hooks that overlay traffic traverses.
pub(super) fn filter_chains(listing: &[Value]) -> BTreeSet<ForeignChain> {
    listing
        .iter()
        .filter_map(|object| object.get("chain"))
        // nat chains do not see untracked packets.
        .filter(|chain| {
            chain["type"] == "filter" && !is_own_table(&chain["family"], &chain["table"])
        })
        .filter_map(|chain| {
            Some(ForeignChain {
                traffic: match chain["hook"].as_str()? {
                    "prerouting" | "forward" => AcceptedTraffic::Reentered,
                    "input" => AcceptedTraffic::Esp,
                    _ => return None,
                },
                family: match chain["family"].as_str()? {
                    "ip" => ChainFamily::Ip,
                    "ip6" => ChainFamily::Ip6,
                    "inet" => ChainFamily::Inet,
                    _ => return None,
                },
                table: chain["table"].as_str()?.to_owned(),
                chain: chain["name"].as_str()?.to_owned(),
            })
        })
        .collect()
}

fn is_own_table(family: &Value, table: &Value) -> bool {
    family == "inet" && own::NAMES.iter().any(|name| table == name)
}

/// Returns the family and name of each foreign table that has flags, such as `owner`. The flags
/// must be read from the text listing, because nft 1.0.6 prints garbage for them in JSON.
pub(super) fn tables_with_flags(listing: &[Value]) -> Vec<(String, String)> {
    listing
        .iter()
        .filter_map(|object| object.get("table"))
        .filter(|table| {
            table.get("flags").is_some() && !is_own_table(&table["family"], &table["name"])
        })
        .filter_map(|table| {
            let text = |field: &str| Some(table[field].as_str()?.to_owned());
            Some((text("family")?, text("name")?))
        })
        .collect()
}

/// Returns whether a table has the flag. `table` is a listing in nft's text syntax.
pub(super) fn has_flag(table: &str, flag_name: &str) -> bool {
    let mut lines = table.lines().map(str::trim);
    lines.any(|line| {
        line.strip_prefix("flags ")
            .is_some_and(|flags| flags.split(',').any(|flag| flag.trim() == flag_name))
    })
}

/// Returns the chains that may drop overlay traffic in a table with the `owner` flag, or `None` if
/// there are none. `table` is a listing in nft's text syntax. A chain is omitted if the table
/// appears to have a rule that allows the traffic.
pub(super) fn blocking_owned_table(
    name: &str,
    table: &str,
    chains: &BTreeSet<ForeignChain>,
) -> Option<OwnedTable> {
    let drops = ["drop", "reject"].iter().any(|word| table.contains(word));
    let chains: BTreeSet<String> = chains
        .iter()
        .filter(|chain| {
            let allow_rule = match chain.traffic {
                AcceptedTraffic::Reentered => REENTRY_DEVICE,
                AcceptedTraffic::Esp => "esp accept",
                AcceptedTraffic::FromGateway
                | AcceptedTraffic::ToGateway
                | AcceptedTraffic::ReplyFromGateway => GATEWAY_PREFIX,
            };
            drops && !table.contains(allow_rule)
        })
        .map(|chain| chain.chain.clone())
        .collect();
    (!chains.is_empty()).then(|| OwnedTable {
        name: name.to_owned(),
        chains,
    })
}

/// Returns the command that inserts the accept rule at its position. Returns `None` for legacy
/// iptables, or if the chain does not need the rule.
pub(super) fn insert_command(chain: &ForeignChain, accept: &AcceptRuleState) -> Option<Value> {
    let mut rule = json!({
        "family": family_name(chain.family)?, "table": chain.table, "chain": chain.chain,
        "comment": comment(chain.traffic),
        "expr": nftables::accept_statements(chain.traffic),
    });
    let position = accept.position?;
    if chain.traffic.is_gateway_traffic() {
        match accept.handles.get(position) {
            Some(successor) => rule["handle"] = json!((*successor)?),
            None => return Some(json!({ "add": { "rule": rule } })),
        }
    }
    Some(json!({ "insert": { "rule": rule } }))
}

/// Returns the commands that remove the installed accept rules from a chain. The list is empty for
/// legacy iptables.
pub(super) fn remove_commands(chain: &ForeignChain, accept: &AcceptRuleState) -> Vec<Value> {
    let Some(family) = family_name(chain.family) else {
        return Vec::new();
    };
    accept
        .installed
        .iter()
        .filter_map(|index| accept.handles[*index])
        .map(|handle| {
            json!({ "delete": { "rule": {
                "family": family, "table": chain.table, "chain": chain.chain, "handle": handle,
            }}})
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An owned table as firewalld creates it.
    const OWNED: &str = "table inet firewalld { # progname firewalld\n\tflags owner,persist\n\n\
        \tchain filter_FORWARD {\n\t\ttype filter hook forward priority filter + 10; policy accept;\n\
        \t\treject with icmpx admin-prohibited\n\t}\n}\n";

    #[test]
    fn nftables_owner_flag_is_parsed_only_from_flags_line() {
        let has_owner = |table| has_flag(table, "owner");
        assert!(has_owner(OWNED));
        assert!(!has_owner("table ip owner {\n\tflags dormant\n}"));
        assert!(!has_owner("table ip x {\n\tchain owner {\n\t}\n}"));
        let listing = [
            json!({ "table": { "family": "inet", "name": "firewalld", "flags": "garbage" } }),
            json!({ "table": { "family": "inet", "name": "overlay", "flags": "dormant" } }),
            json!({ "table": { "family": "ip", "name": "filter" } }),
        ];
        assert_eq!(
            tables_with_flags(&listing),
            [("inet".into(), "firewalld".into())]
        );
    }

    #[test]
    fn table_with_owner_flag_is_reported_until_it_allows_overlay_traffic() {
        let chain = |name: &str, traffic| ForeignChain {
            family: ChainFamily::Inet,
            table: "firewalld".into(),
            chain: name.into(),
            traffic,
        };
        let chains = BTreeSet::from([
            chain("filter_FORWARD", AcceptedTraffic::Reentered),
            chain("filter_INPUT", AcceptedTraffic::Esp),
        ]);
        let names = |table: &str| {
            let found = blocking_owned_table("firewalld", table, &chains)?;
            Some(found.chains.into_iter().collect::<Vec<_>>().join(" "))
        };
        let allowed = format!("{OWNED}\tiifname \"ovl-in\" goto filter_FWD_trusted\n");
        assert_eq!(names(OWNED).as_deref(), Some("filter_FORWARD filter_INPUT"));
        assert_eq!(names(&allowed).as_deref(), Some("filter_INPUT"));
        assert_eq!(
            names(&format!("{allowed}\tmeta l4proto esp accept\n")),
            None
        );
        assert_eq!(names("table inet x {\n\tcounter\n}"), None);
    }

    #[test]
    fn only_filter_chains_on_packet_path_are_selected() {
        let chain = |family: &str, table: &str, kind: &str, hook: &str| json!({ "chain": { "family": family, "table": table, "name": "c", "type": kind, "hook": hook } });
        let found = filter_chains(&[
            chain("ip", "filter", "filter", "forward"),
            chain("inet", "firewalld", "filter", "prerouting"),
            chain("ip", "nat", "nat", "prerouting"),
            chain("ip", "received", "filter", "input"),
            chain("ip", "filter", "filter", "output"),
            chain("bridge", "filter", "filter", "forward"),
            chain("inet", "overlay", "filter", "prerouting"),
            json!({ "chain": { "family": "ip", "table": "filter", "name": "DOCKER" } }),
        ]);
        let found: Vec<_> = found.iter().map(|chain| chain.table.as_str()).collect();
        assert_eq!(found, ["filter", "received", "firewalld"]);
    }
}
