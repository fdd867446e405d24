//! Tests that the administrator's firewall rules apply to egress traffic and published ports, while
//! a chain's default drop policy does not.

use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    lab::{
        Netns, NodeSpec, Spec, WIRE,
        checks::netfilter::nft,
        command, eventually,
        traffic::{observed_source, wait_for_source},
    },
};

use super::plain_gateways::SUBNETS;

const TIMEOUT: Duration = Duration::from_secs(40);

/// The test addresses of one IP family. The lab's router acts as all external hosts.
struct Addresses {
    iptables: &'static str,
    subnet: &'static str,
    host: &'static str,
    client: &'static str,
    /// An address from a documentation range that simulates a cloud metadata server.
    metadata: &'static str,
}

const FAMILIES: [Addresses; 2] = [
    Addresses {
        iptables: "iptables",
        subnet: "10.0.9.0/24",
        host: "198.18.1.1",
        client: "198.18.1.254",
        metadata: "192.0.2.169",
    },
    Addresses {
        iptables: "ip6tables",
        subnet: "fd00:9::/64",
        host: "2001:db8:0:1::1",
        client: "2001:db8:0:1::ffff",
        metadata: "2001:db8:a::169",
    },
];

fn socket_address(address: &str, port: u16) -> Result<String> {
    Ok(std::net::SocketAddr::new(address.parse()?, port).to_string())
}

/// A single node with container `a` in a network with egress. The container publishes port 8080.
struct Fixture(Cluster);

impl Fixture {
    fn new() -> Result<Self> {
        let node = NodeSpec::new().dual().container("a", &[]);
        let mut cluster = Cluster::up(Spec::new().routed().node(node))?;
        cluster.create_network("blue", &[&SUBNETS[..], &["--opt=egress"]].concat())?;
        cluster.attach("a", "blue", &["--publish=8080:80"])?;
        let fixture = Self(cluster);
        for family in &FAMILIES {
            let line = format!("address add {} dev lo nodad", family.metadata);
            fixture.outside().ip(&line)?;
            fixture.assert_egress_allowed(family, family.metadata)?;
        }
        Ok(fixture)
    }

    fn host(&self) -> &Netns {
        &self.0.lab.nodes[0].netns
    }

    fn outside(&self) -> &Netns {
        &self.0.lab.underlay.netns
    }

    fn assert_egress_allowed(&self, family: &Addresses, to: &str) -> Result<()> {
        let container = self.0.lab.netns("a")?;
        wait_for_source(
            container,
            &socket_address(to, 80)?,
            self.outside(),
            family.host,
        )
    }

    fn assert_egress_blocked(&self, to: &str) -> Result<()> {
        assert_blocked(
            self.0.lab.netns("a")?,
            &socket_address(to, 80)?,
            self.outside(),
        )
    }

    fn assert_port_open(&self, family: &Addresses) -> Result<()> {
        let (port, container) = (socket_address(family.host, 8080)?, self.0.lab.netns("a")?);
        wait_for_source(self.outside(), &port, container, family.client)
    }

    fn assert_port_blocked(&self, family: &Addresses) -> Result<()> {
        let (port, container) = (socket_address(family.host, 8080)?, self.0.lab.netns("a")?);
        assert_blocked(self.outside(), &port, container)
    }

    /// Waits until `overlay status` reports that `chain` blocks the subnet.
    fn assert_chain_reported(&self, chain: &str, family: &Addresses) -> Result<()> {
        let expected = format!("{chain} blocks egress from {}", family.subnet);
        self.0.wait_for_status_text(1, &expected, TIMEOUT)
    }

    fn assert_healthy(&self) -> Result<()> {
        self.0.wait_until_healthy()?;
        let alarms = self.0.overlay(1, &["events", "--filter=type=alarm"])?;
        ensure!(alarms.trim().is_empty(), "{alarms}");
        Ok(())
    }
}

fn assert_blocked(client: &Netns, address: &str, server: &Netns) -> Result<()> {
    eventually(TIMEOUT, || {
        let connected = observed_source(client, address, server);
        ensure!(connected.is_err(), "{address} is reachable");
        Ok(())
    })
}

/// Checks rules and default policies with the iptables backend `variant`, which is `nft` or
/// `legacy`.
fn check_iptables(variant: &str) -> Result<()> {
    let fixture = Fixture::new()?;
    for family in &FAMILIES {
        let program = format!("{}-{variant}", family.iptables);
        let iptables = |line: &str| fixture.host().run(&program, &format!("-w {line}"));
        let table = match (variant, family.iptables) {
            ("nft", "iptables") => "table ip filter".to_owned(),
            ("nft", _) => "table ip6 filter".to_owned(),
            _ => format!("{program} table filter"),
        };
        // Set up the chains that Docker creates when it starts.
        iptables("-P FORWARD DROP")?;
        iptables("-N DOCKER-USER")?;
        iptables("-I FORWARD -j DOCKER-USER")?;
        fixture.assert_egress_allowed(family, family.metadata)?;
        fixture.assert_port_open(family)?;

        // A rule must take effect even if it is appended after the agent's accept rules.
        iptables(&format!("-A FORWARD -d {} -j REJECT", family.metadata))?;
        fixture.assert_egress_blocked(family.metadata)?;
        fixture.assert_egress_allowed(family, family.client)?;

        let whole_network = format!(
            "DOCKER-USER -s {} -o {WIRE} -m conntrack --ctstate NEW -j REJECT",
            family.subnet
        );
        iptables(&format!("-A {whole_network}"))?;
        fixture.assert_egress_blocked(family.client)?;
        fixture.assert_chain_reported(&format!("chain DOCKER-USER of {table}"), family)?;
        iptables(&format!("-D {whole_network}"))?;

        // RHEL's default firewall ends with this rule.
        iptables("-A FORWARD -j REJECT")?;
        fixture.assert_egress_blocked(family.client)?;
        fixture.assert_chain_reported(&format!("chain FORWARD of {table}"), family)?;
        fixture.assert_port_open(family)?;
        iptables(&format!("-A DOCKER-USER -s {} -j REJECT", family.client))?;
        fixture.assert_port_blocked(family)?;

        iptables("-F DOCKER-USER")?;
        iptables("-D FORWARD -j REJECT")?;
        fixture.assert_egress_allowed(family, family.client)?;
        fixture.assert_port_open(family)?;
        // The agent's rules must not prevent iptables from listing the table.
        iptables("-S")?;
    }
    fixture.assert_healthy()
}

#[test]
fn iptables_nft_rules_apply_but_default_policy_does_not() -> Result<()> {
    check_iptables("nft")
}

#[test]
fn iptables_legacy_rules_apply_but_default_policy_does_not() -> Result<()> {
    check_iptables("legacy")
}

#[test]
fn nftables_rules_apply_but_default_policy_does_not() -> Result<()> {
    let fixture = Fixture::new()?;
    let nft = |rules: &str| nft(fixture.host(), rules);
    nft("table inet admin {
        chain pods {}
        chain forward { type filter hook forward priority 0; policy drop; iifname \"ovlg*\" jump pods; }
    }\n")?;
    for (family, header) in FAMILIES.iter().zip(["ip", "ip6"]) {
        let (metadata, subnet) = (family.metadata, family.subnet);
        fixture.assert_egress_allowed(family, metadata)?;
        fixture.assert_port_open(family)?;
        nft(&format!(
            "add rule inet admin forward {header} daddr {metadata} drop\n"
        ))?;
        fixture.assert_egress_blocked(metadata)?;
        fixture.assert_egress_allowed(family, family.client)?;
        fixture.0.wait_until_healthy()?;

        nft(&format!(
            "add rule inet admin pods {header} saddr {subnet} ct state new reject\n"
        ))?;
        fixture.assert_egress_blocked(family.client)?;
        fixture.assert_chain_reported("chain pods of table inet admin", family)?;
        fixture.assert_port_open(family)?;
        nft("flush chain inet admin pods\n")?;
    }
    fixture.assert_healthy()
}

#[test]
fn accept_rules_that_release_0_4_left_at_the_start_of_a_chain_are_removed() -> Result<()> {
    let mut fixture = Fixture::new()?;
    let [v4, v6] = &FAMILIES;
    fixture.0.agent_mut(1)?.stop()?;
    // Simulate a host that restores rules saved under release 0.4. Saving and restoring turns the
    // rules' comments into iptables `comment` matches.
    let saved = |family: &Addresses| {
        format!(
            "*filter\n:FORWARD ACCEPT [0:0]\n\
             -A FORWARD -o ovlg+ -m comment --comment \"overlay: to gateways\" -j ACCEPT\n\
             -A FORWARD -i ovlg+ -m comment --comment \"overlay: from gateways\" -j ACCEPT\n\
             -A FORWARD -i ovlg+ -d {} -m comment --comment mine -j ACCEPT\n\
             -A FORWARD -d {} -j REJECT\nCOMMIT\n",
            family.client, family.metadata
        )
    };
    let host = fixture.host();
    command::capture_with_input(&mut host.command("iptables-nft-restore"), &saved(v4))?;
    command::capture_with_input(&mut host.command("ip6tables-legacy-restore"), &saved(v6))?;
    nft(
        host,
        "table inet admin { chain forward { type filter hook forward priority 0;
            iifname \"ovlg*\" counter accept comment \"overlay: from gateways\"
            ip daddr 192.0.2.170 drop; }; }\n",
    )?;
    for family in &FAMILIES {
        fixture.assert_egress_allowed(family, family.metadata)?;
    }

    fixture.0.agent_mut(1)?.start()?;
    for family in &FAMILIES {
        fixture.assert_egress_blocked(family.metadata)?;
        fixture.assert_egress_allowed(family, family.client)?;
    }
    let host = fixture.host();
    eventually(TIMEOUT, || {
        let rules = host.run("iptables-nft", "-S")?
            + &host.run("ip6tables-legacy", "-w -S")?
            + &host.run("nft", "list table inet admin")?;
        ensure!(!rules.contains("overlay:"), "{rules}");
        ensure!(rules.matches("mine").count() == 2, "{rules}");
        Ok(())
    })
}
