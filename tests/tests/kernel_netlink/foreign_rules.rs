//! Tests how the agent reads the rules that `nft` and `iptables-nft` write, and how these tools read
//! the agent's accept rules.

use std::{
    collections::BTreeSet,
    io::Write as _,
    process::{Command, Stdio},
};

use overlay_dataplane::objects::{Firewall, ForeignChain};
use overlay_firewall::{FirewallView, nftables::NftablesSocket};
use overlay_nftables::{
    Expression, Family, Query, Set, TableId,
    listing::nftables::{self, Resolver},
};

use super::{
    firewall::{desired_firewall, nft},
    namespace::{command, in_new_netns},
};

struct Objects<'a>(&'a NftablesSocket, &'a TableId);

impl Resolver for Objects<'_> {
    fn set(&mut self, name: &str) -> Option<Set> {
        let set = self.0.set(self.1, name).unwrap();
        set.filter(|set| set.flags & Set::ANONYMOUS != 0)
    }

    fn interface_name(&mut self, index: u32) -> Option<String> {
        Some(format!("#{index}"))
    }
}

/// Checks that the chain `c` of `table` has the model in `cases`, whose first parts it was written
/// from.
fn assert_translated(table: &TableId, cases: &[(&str, &str)]) {
    let socket = NftablesSocket::open().unwrap();
    let rules = socket.list(&Query::rules(table, Some("c"))).unwrap();
    assert_eq!(rules.len(), cases.len());
    let mut differences = Vec::new();
    for (rule, (text, expected)) in rules.chunks(1).zip(cases) {
        let chain = nftables::parse(table.family, None, rule, &mut Objects(&socket, table));
        let rules = chain.rules.iter();
        let rules = rules.map(|rule| format!("{:?} {:?}", rule.conditions, rule.verdict));
        let found = rules.collect::<Vec<_>>().join("; ").replace('"', "");
        if found != *expected {
            differences.push(format!("{text}: {found}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn rules_of_nft_are_translated() {
    const CASES: &[(&str, &str)] = &[
        (
            "counter log group 1 reject with icmpx admin-prohibited",
            "[] Drop",
        ),
        ("meta mark set meta mark | 1 accept", "[] Accept"),
        (
            "iifname \"ovlg*\" oifname != eth0 goto d",
            "[InputInterface([ovlg*]), Not(OutputInterface([eth0]))] Goto(d)",
        ),
        (
            "iifname { a, b } jump d",
            "[InputInterface([a, b])] Jump(d)",
        ),
        (
            "iifname { a, \"b*\" } return",
            "[InputInterface([a, b*])] Return",
        ),
        ("iif lo accept", "[InputInterface([#1])] Accept"),
        (
            "ip saddr 10.7.0.0/16 drop",
            "[Family(V4), Source([10.7.0.0..=10.7.255.255])] Drop",
        ),
        (
            "ip daddr != 10.7.0.0/25 drop",
            "[Family(V4), Not(Destination([10.7.0.0..=10.7.0.127]))] Drop",
        ),
        (
            "ip saddr 10.0.0.1 ip daddr 10.0.0.2 drop",
            "[Family(V4), Source([10.0.0.1..=10.0.0.1]), Destination([10.0.0.2..=10.0.0.2])] Drop",
        ),
        (
            "ip saddr != 10.0.0.1-10.0.0.9 drop",
            "[Family(V4), Not(Source([10.0.0.1..=10.0.0.9]))] Drop",
        ),
        (
            "ip saddr { 10.0.0.0/8, 192.0.2.1, 224.0.0.0/3 } drop",
            "[Family(V4), Source([10.0.0.0..=10.255.255.255, 192.0.2.1..=192.0.2.1, 224.0.0.0..=255.255.255.255])] Drop",
        ),
        (
            "ip6 daddr fd00::/112 drop",
            "[Family(V6), Destination([fd00::..=fd00::ffff])] Drop",
        ),
        (
            "ip saddr & 0.0.0.255 == 0.0.0.1 drop",
            "[Family(V4), Unknown] Drop",
        ),
        ("ip saddr @named drop", "[Family(V4), Unknown] Drop"),
        (
            "ip saddr . ip daddr { 10.0.0.1 . 10.0.0.2 } drop",
            "[Family(V4), Unknown] Drop",
        ),
        (
            "ct state established,related accept",
            "[State([established, related])] Accept",
        ),
        (
            "ct state { new, untracked } accept",
            "[State([new, untracked])] Accept",
        ),
        ("ct state != new accept", "[Not(State([new]))] Accept"),
        (
            "ct state vmap { invalid : drop, established : accept }",
            "[State([invalid])] Drop; [State([established])] Accept",
        ),
        ("ct status dnat accept", "[Unknown] Accept"),
        ("meta mark 7 accept", "[Mark(7)] Accept"),
        ("meta mark & 0xff == 7 accept", "[Unknown] Accept"),
        ("meta l4proto esp accept", "[Protocol([50])] Accept"),
        ("tcp dport 25 drop", "[Protocol([6]), Unknown] Drop"),
        ("limit rate over 10/second drop", "[Unknown] Drop"),
        ("fib saddr . iif oif missing drop", "[Unknown] Drop"),
    ];
    in_new_netns(|| async {
        let rules: Vec<_> = CASES.iter().map(|case| case.0).collect();
        let rules = rules.join("\n");
        nft(&format!(
            "table inet t {{ set named {{ type ipv4_addr; }}; chain d {{ }}; chain c {{\n{rules}\n}}; }}"
        ));
        assert_translated(&TableId::new(Family::INET, "t"), CASES);
    });
}

#[test]
fn rules_of_iptables_nft_are_translated() {
    const CASES: &[(&str, &str)] = &[
        ("-m comment --comment last -j REJECT", "[] Drop"),
        ("-j MARK --set-mark 1", "[] Continue"),
        (
            "-i ovlg+ ! -o docker0 -j d",
            "[InputInterface([ovlg*]), Not(OutputInterface([docker0]))] Jump(d)",
        ),
        (
            "-s 10.7.0.0/24 ! -d 10.0.0.0/9 -j RETURN",
            "[Source([10.7.0.0..=10.7.0.255]), Not(Destination([10.0.0.0..=10.127.255.255]))] Return",
        ),
        (
            "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
            "[State([established, related])] Accept",
        ),
        (
            "-m conntrack ! --ctstate UNTRACKED -j DROP",
            "[Not(State([untracked]))] Drop",
        ),
        ("-m state --state NEW -j DROP", "[State([new])] Drop"),
        ("-m conntrack --ctstate DNAT -j ACCEPT", "[Unknown] Accept"),
        (
            "-m conntrack --ctstate NEW --ctorigdstport 80 -j DROP",
            "[Unknown] Drop",
        ),
        ("-m mark --mark 7 -j ACCEPT", "[Mark(7)] Accept"),
        ("-m mark --mark 0x4000/0x4000 -j ACCEPT", "[Unknown] Accept"),
        ("-m addrtype --dst-type LOCAL -j RETURN", "[Unknown] Return"),
    ];
    in_new_netns(|| async {
        let rules = CASES.iter().map(|case| format!("-A c {}\n", case.0));
        let rules: String = rules.collect();
        restore(&format!("*filter\n:c - [0:0]\n:d - [0:0]\n{rules}COMMIT\n"));
        assert_translated(&TableId::new(Family::IPV4, "filter"), CASES);
    });
}

fn restore(rules: &str) {
    let mut restore = Command::new("iptables-nft-restore");
    let mut child = restore.stdin(Stdio::piped()).spawn().unwrap();
    let stdin = child.stdin.take();
    stdin.unwrap().write_all(rules.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{rules}");
}

/// Installs the accept rules for tunnel traffic and for published ports. The forward chains must
/// end with a catch-all rule.
async fn install_accept_rules(view: &FirewallView) -> Firewall {
    let mut accepts = view.foreign_chains().await.unwrap();
    let forward = accepts.iter().filter(|it| it.chain == "FORWARD");
    let gateways: Vec<_> = forward.map(ForeignChain::for_gateways).collect();
    accepts.extend(gateways.into_iter().flat_map(|[_, to, reply]| [to, reply]));
    let desired = Firewall {
        accepts,
        ..desired_firewall(&["10.0.0.1"])
    };
    view.apply(&desired).await.unwrap();
    assert_eq!(view.observe().await.unwrap(), Some(desired.clone()));
    desired
}

/// Returns the number of the matches `-m mark` in the table `ip filter`.
fn xtables_mark_count() -> usize {
    let query = Query::rules(&TableId::new(Family::IPV4, "filter"), None);
    let rules = NftablesSocket::open().unwrap().list(&query).unwrap();
    let expressions = rules.iter().flat_map(|rule| &rule.expressions);
    let marks = expressions.filter(|it| matches!(it, Expression::Match(it) if it.name == "mark"));
    marks.count()
}

#[test]
fn accept_rules_survive_iptables_save_and_restore() {
    in_new_netns(|| async {
        let view = FirewallView::default();
        restore("*filter\n:INPUT DROP [0:0]\n-A FORWARD -j REJECT\nCOMMIT\n");
        // Release 0.4 tests the mark in a way that older releases of iptables-save omit.
        nft(
            "insert rule ip filter INPUT meta mark 0x6f766c counter accept comment \"overlay: ESP from peers\"",
        );
        let observed = view.observe().await.unwrap().unwrap();
        assert_eq!(observed.displaced.len(), 1);
        let desired = install_accept_rules(&view).await;
        assert_eq!(xtables_mark_count(), 2);

        let saved = command("iptables-nft-save");
        assert_eq!(saved.matches("overlay: ").count(), 4, "{saved}");
        for rule in [
            "-A INPUT -m mark --mark 0x6f766c -m comment",
            "-A FORWARD -i ovl-in -m comment",
            "-A FORWARD -o ovlg+ -m comment",
            "-A FORWARD -i ovlg+ -m mark --mark 0x6f -m comment",
        ] {
            assert!(saved.contains(rule), "{rule} is not in {saved}");
        }
        command("nft list ruleset");
        restore(&saved);
        assert_eq!(view.observe().await.unwrap(), Some(desired));
        view.remove().await.unwrap();
        assert!(!command("iptables-nft-save").contains("overlay"));
    });
}

#[test]
fn accept_rules_survive_nft_list_and_reload() {
    in_new_netns(|| async {
        let view = FirewallView::default();
        // `iptables-translate` yields native rules under the names that iptables uses.
        nft("table ip filter {
            chain INPUT { type filter hook input priority 0; policy drop; ct state established counter accept; }
            chain FORWARD { type filter hook forward priority 0; counter reject; }
        }");
        let desired = install_accept_rules(&view).await;
        assert_eq!(xtables_mark_count(), 0);
        let saved = command("nft list table ip filter");
        nft(&format!("delete table ip filter\n{saved}"));
        assert_eq!(view.observe().await.unwrap(), Some(desired));
    });
}

#[test]
fn port_drops_are_found_only_in_chains_that_filter_the_hosts_packets() {
    in_new_netns(|| async {
        nft("table inet t {
            chain unused { udp dport 4789 drop; }
            chain routed { type filter hook forward priority 0; udp dport 4789 drop; }
            chain ranges { udp dport 4000-5000 drop; udp dport 1-4788 drop; }
            chain sets { udp dport { 53, 4700-4800 } drop; udp dport != { 53, 4789 } drop; goto ranges; }
            chain local { type filter hook input priority 0; jump sets; }
        }");
        restore(
            "*filter\n-A INPUT -p udp -m multiport --dports 53,4700:4800 -j DROP\n\
             -A INPUT -p udp -m multiport --sports 53,4789 -j DROP\nCOMMIT\n",
        );
        let found = FirewallView::default().port_drops(4789).await.unwrap();
        let chains = found.iter().filter_map(|it| it.split(' ').nth(4));
        assert_eq!(
            Vec::from_iter(chains),
            ["sets", "ranges", "INPUT"],
            "{found:?}"
        );
    });
}

#[test]
fn base_chains_are_followed_through_renames_and_reloads() {
    in_new_netns(|| async {
        let view = FirewallView::default();
        const BASE: &str = "{ type filter hook input priority 0; }";
        for (change, expected) in [
            ("add table ip t".to_owned(), &[][..]),
            (format!("add chain ip t a {BASE}"), &["a"]),
            ("rename chain ip t a b".to_owned(), &["b"]),
            (
                format!("flush ruleset; table ip t {{ chain b {{ }}; chain c {BASE}; }}"),
                &["c"],
            ),
            ("delete chain ip t c".to_owned(), &[]),
        ] {
            nft(&change);
            let chains = view.foreign_chains().await.unwrap();
            let names: BTreeSet<_> = chains.iter().map(|it| it.chain.as_str()).collect();
            assert_eq!(Vec::from_iter(names), expected, "{change}");
        }
    });
}
