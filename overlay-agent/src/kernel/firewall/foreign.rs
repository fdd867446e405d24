//! Accepts in nftables chains of other software.

use std::collections::BTreeSet;

use overlay_core::dataplane::{
    endpoint_name::GATEWAY,
    objects::{ChainFamily, ForeignChain, OwnedTable, Passing, REENTRY},
};
use serde_json::{Value, json};

use super::{Accept, esp, flows, gateway, table};

/// How each of the comments begins.
pub(super) const OURS: &str = "overlay: ";

/// By which our rules are found again.
pub(super) const fn comment(passing: Passing) -> &'static str {
    match passing {
        Passing::Reentered => "overlay: re-entered packets",
        Passing::Esp => "overlay: ESP from peers",
        Passing::FromGateway => "overlay: from gateways",
        Passing::ToGateway => "overlay: to gateways",
    }
}

/// nft's name of a family; `None` for legacy iptables.
pub(super) fn family(family: ChainFamily) -> Option<&'static str> {
    match family {
        ChainFamily::Ip => Some("ip"),
        ChainFamily::Ip6 => Some("ip6"),
        ChainFamily::Inet => Some("inet"),
        ChainFamily::LegacyIp | ChainFamily::LegacyIp6 => None,
    }
}

/// The foreign base chains of a listing that filter where packets of the overlay pass.
pub(super) fn chains(listing: &[Value]) -> BTreeSet<ForeignChain> {
    listing
        .iter()
        .filter_map(|object| object.get("chain"))
        // nat chains do not see untracked packets.
        .filter(|chain| chain["type"] == "filter" && !is_ours(&chain["family"], &chain["table"]))
        .filter_map(|chain| {
            Some(ForeignChain {
                passing: match chain["hook"].as_str()? {
                    "prerouting" | "forward" => Passing::Reentered,
                    "input" => Passing::Esp,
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

pub(super) fn forward_chains(listing: &[Value]) -> BTreeSet<ForeignChain> {
    let forward = listing
        .iter()
        .filter(|object| object["chain"]["hook"] == "forward");
    chains(&forward.cloned().collect::<Vec<_>>())
}

fn is_ours(family: &Value, table: &Value) -> bool {
    family == table::FAMILY
        && [table::NAME, esp::NAME, flows::NAME, gateway::NAME]
            .iter()
            .any(|name| table == name)
}

/// The foreign tables of a listing that have flags, by family and name: one of them may be that only its
/// owner can change the table. What nft 1.0.6 says of flags in JSON is garbage.
pub(super) fn with_flags(listing: &[Value]) -> Vec<(String, String)> {
    listing
        .iter()
        .filter_map(|object| object.get("table"))
        .filter(|table| table.get("flags").is_some() && !is_ours(&table["family"], &table["name"]))
        .filter_map(|table| {
            let text = |field: &str| Some(table[field].as_str()?.to_owned());
            Some((text("family")?, text("name")?))
        })
        .collect()
}

/// Whether a table, in nft's own language, has an owner.
pub(super) fn has_owner(table: &str) -> bool {
    let mut lines = table.lines().map(str::trim);
    lines.any(|line| {
        line.strip_prefix("flags ")
            .is_some_and(|flags| flags.split(',').any(|flag| flag.trim() == "owner"))
    })
}

/// What of an owned table, in nft's own language, may drop packets of the overlay. Its owner may have
/// been told to let them pass.
pub(super) fn may_drop(
    name: &str,
    table: &str,
    chains: &BTreeSet<ForeignChain>,
) -> Option<OwnedTable> {
    let drops = ["drop", "reject"].iter().any(|word| table.contains(word));
    let chains: BTreeSet<String> = chains
        .iter()
        .filter(|chain| {
            let told = match chain.passing {
                Passing::Reentered => REENTRY,
                Passing::Esp => "esp accept",
                Passing::FromGateway | Passing::ToGateway => GATEWAY,
            };
            drops && !table.contains(told)
        })
        .map(|chain| chain.chain.clone())
        .collect();
    (!chains.is_empty()).then(|| OwnedTable {
        name: name.to_owned(),
        chains,
    })
}

/// Our rules in the listing of a chain; `None` if there are none.
pub(super) fn find(passing: Passing, listing: &[Value]) -> Option<Accept> {
    let comment = comment(passing);
    let rules: Vec<_> = listing
        .iter()
        .filter_map(|object| object.get("rule"))
        .collect();
    let ours: Vec<_> = rules
        .iter()
        .filter(|rule| rule["comment"] == comment)
        .filter_map(|rule| rule["handle"].as_u64())
        .map(|handle| handle.to_string())
        .collect();
    let mut first = rules.iter().take_while(|rule| {
        rule["comment"]
            .as_str()
            .is_some_and(|it| it.starts_with(OURS))
    });
    let in_force = ours.len() == 1
        && first.any(|rule| rule["comment"] == comment && is_accept(passing, &rule["expr"]));
    (!ours.is_empty()).then_some(Accept {
        in_force,
        rules: ours,
    })
}

fn is_accept(passing: Passing, expr: &Value) -> bool {
    let Some([condition, counter, verdict]) = expr.as_array().map(Vec::as_slice) else {
        return false;
    };
    *condition == condition_of(passing) && counter.get("counter").is_some() && *verdict == accept()
}

fn condition_of(passing: Passing) -> Value {
    let (key, value) = match passing {
        Passing::Reentered => ("iifname", json!(REENTRY)),
        Passing::Esp => ("mark", json!(esp::RECEIVED)),
        Passing::FromGateway => ("iifname", json!(format!("{GATEWAY}*"))),
        Passing::ToGateway => ("oifname", json!(format!("{GATEWAY}*"))),
    };
    table::matches(json!({ "meta": { "key": key } }), value)
}

fn accept() -> Value {
    json!({ "accept": null })
}

/// The command that puts our rule at the head of a chain; none for legacy iptables.
pub(super) fn insert(chain: &ForeignChain) -> Option<Value> {
    // The form that `iptables-nft` writes for `-i DEVICE -j ACCEPT` and `-m mark --mark MARK -j ACCEPT`,
    // which that program can then print.
    Some(json!({ "insert": { "rule": {
        "family": family(chain.family)?, "table": chain.table, "chain": chain.chain,
        "comment": comment(chain.passing),
        "expr": [condition_of(chain.passing), { "counter": null }, accept()],
    }}}))
}

/// The commands that remove our rules from a chain; none for legacy iptables.
pub(super) fn remove(chain: &ForeignChain, accept: &Accept) -> Vec<Value> {
    let Some(family) = family(chain.family) else {
        return Vec::new();
    };
    accept
        .rules
        .iter()
        .filter_map(|handle| handle.parse::<u64>().ok())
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

    fn rule(handle: u64, comment: Option<&str>, expr: Value) -> Value {
        let mut rule = json!({ "handle": handle, "expr": expr });
        if let Some(comment) = comment {
            rule["comment"] = json!(comment);
        }
        json!({ "rule": rule })
    }

    const BOTH: [Passing; 2] = [Passing::Reentered, Passing::Esp];

    fn ours(passing: Passing, handle: u64) -> Value {
        let counter = json!({ "counter": { "packets": 1, "bytes": 2 } });
        let expr = json!([condition_of(passing), counter, accept()]);
        rule(handle, Some(comment(passing)), expr)
    }

    #[test]
    fn accept_is_in_force_only_as_the_single_first_rule() {
        let other = || rule(1, None, json!([{ "drop": null }]));
        for passing in BOTH {
            let in_force = |listing: &[Value]| find(passing, listing).map(|accept| accept.in_force);
            let ours = |handle| ours(passing, handle);
            assert_eq!(in_force(&[ours(2), other()]), Some(true));
            assert_eq!(in_force(&[other(), ours(2)]), Some(false));
            assert_eq!(in_force(&[ours(2), ours(3)]), Some(false));
            assert_eq!(in_force(&[other()]), None);
            assert_eq!(in_force(&[]), None);
            let gutted = rule(4, Some(comment(passing)), json!([{ "counter": null }]));
            assert_eq!(in_force(&[gutted]), Some(false));
        }
    }

    /// As firewalld writes it.
    const OWNED: &str = "table inet firewalld { # progname firewalld\n\tflags owner,persist\n\n\
        \tchain filter_FORWARD {\n\t\ttype filter hook forward priority filter + 10; policy accept;\n\
        \t\treject with icmpx admin-prohibited\n\t}\n}\n";

    #[test]
    fn owner_is_read_from_the_flags_alone() {
        assert!(has_owner(OWNED));
        assert!(!has_owner("table ip owner {\n\tflags dormant\n}"));
        assert!(!has_owner("table ip x {\n\tchain owner {\n\t}\n}"));
        let listing = [
            json!({ "table": { "family": "inet", "name": "firewalld", "flags": "garbage" } }),
            json!({ "table": { "family": "inet", "name": "overlay", "flags": "dormant" } }),
            json!({ "table": { "family": "ip", "name": "filter" } }),
        ];
        assert_eq!(with_flags(&listing), [("inet".into(), "firewalld".into())]);
    }

    #[test]
    fn owned_table_is_named_until_its_owner_lets_the_packets_pass() {
        let chain = |name: &str, passing| ForeignChain {
            family: ChainFamily::Inet,
            table: "firewalld".into(),
            chain: name.into(),
            passing,
        };
        let chains = BTreeSet::from([
            chain("filter_FORWARD", Passing::Reentered),
            chain("filter_INPUT", Passing::Esp),
        ]);
        let names = |table: &str| {
            let found = may_drop("firewalld", table, &chains)?;
            Some(found.chains.into_iter().collect::<Vec<_>>().join(" "))
        };
        let told = format!("{OWNED}\tiifname \"ovl-in\" goto filter_FWD_trusted\n");
        assert_eq!(names(OWNED).as_deref(), Some("filter_FORWARD filter_INPUT"));
        assert_eq!(names(&told).as_deref(), Some("filter_INPUT"));
        assert_eq!(names(&format!("{told}\tmeta l4proto esp accept\n")), None);
        assert_eq!(names("table inet x {\n\tcounter\n}"), None);
    }

    #[test]
    fn only_filtering_chains_on_the_way_are_taken() {
        let chain = |family: &str, table: &str, kind: &str, hook: &str| json!({ "chain": { "family": family, "table": table, "name": "c", "type": kind, "hook": hook } });
        let found = chains(&[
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
