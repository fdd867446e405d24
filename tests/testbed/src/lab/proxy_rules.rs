//! Installs and changes firewall rules that have the shape of kube-proxy's: one chain per service
//! and one per backend.

use std::{fmt::Write as _, net::Ipv4Addr, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};

use super::{Netns, command};

const TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyMode {
    IptablesNft,
    IptablesLegacy,
    Nftables,
}

/// The rules of one node.
#[derive(Debug)]
pub struct ProxyRules {
    mode: ProxyMode,
    /// The lock file of legacy iptables. The machine's own would block other tests.
    lock_file: PathBuf,
    /// The numbers of each service's backends.
    services: Vec<Vec<u32>>,
    next_backend: u32,
}

fn service_address(service: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 96, 0, 1).to_bits() + service as u32)
}

fn backend_address(backend: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 244, 0, 1).to_bits() + backend)
}

impl ProxyRules {
    pub fn install(
        netns: &Netns,
        mode: ProxyMode,
        lock_file: PathBuf,
        services: u32,
        backends_each: u32,
    ) -> Result<Self> {
        let backends = |service| (service * backends_each..(service + 1) * backends_each).collect();
        let rules = Self {
            mode,
            lock_file,
            services: (0..services).map(backends).collect(),
            next_backend: services * backends_each,
        };
        rules.sync(netns, None)?;
        Ok(rules)
    }

    /// Replaces one backend of one service, as kube-proxy does in a partial sync.
    pub fn replace_backend(&mut self, netns: &Netns) -> Result<()> {
        let service = self.next_backend as usize % self.services.len();
        let removed = self.services[service].remove(0);
        self.services[service].push(self.next_backend);
        self.next_backend += 1;
        self.sync(netns, Some((service, removed)))
    }

    /// `change` is the changed service and its removed backend, or `None` for the first sync.
    fn sync(&self, netns: &Netns, change: Option<(usize, u32)>) -> Result<()> {
        let (program, input) = match self.mode {
            ProxyMode::IptablesNft => ("iptables-nft-restore", self.iptables(change)?),
            ProxyMode::IptablesLegacy => ("iptables-legacy-restore", self.iptables(change)?),
            ProxyMode::Nftables => ("nft", self.nftables(change)?),
        };
        let mut restore = netns.command(program);
        match (self.mode, change) {
            (ProxyMode::Nftables, _) => restore.args(["-f", "-"]),
            // With `--noflush`, iptables-nft needs minutes to create this many chains.
            (_, None) => restore.arg("-w"),
            (_, Some(_)) => restore.args(["-w", "--noflush"]),
        };
        restore.env("XTABLES_LOCKFILE", &self.lock_file);
        let output = command::run_with_input(&mut restore, Some(&input), TIMEOUT)?;
        ensure!(output.status.success(), "{program}: {}", output.stderr);
        Ok(())
    }

    fn changed_services(
        &self,
        change: Option<(usize, u32)>,
    ) -> impl Iterator<Item = (usize, &Vec<u32>)> {
        let services = self.services.iter().enumerate();
        services.filter(move |(service, _)| change.is_none_or(|it| it.0 == *service))
    }

    /// Even a partial sync rewrites the filter chains, and the chain with one rule per service.
    fn iptables(&self, change: Option<(usize, u32)>) -> Result<String> {
        let mut chains = ":KUBE-SERVICES - [0:0]\n:KUBE-MARK-MASQ - [0:0]\n".to_owned();
        let mut rules = "-A KUBE-MARK-MASQ -j MARK --or-mark 0x4000\n".to_owned();
        let mut filter = ":KUBE-FORWARD - [0:0]\n:KUBE-FIREWALL - [0:0]\n\
            -A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP\n\
            -A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT\n"
            .to_owned();
        for service in 0..self.services.len() {
            let to = format!("-d {} -p tcp --dport 80", service_address(service));
            let comment = format!("-m comment --comment shop/service-{service}:http");
            writeln!(
                rules,
                "-A KUBE-SERVICES {to} {comment} -j KUBE-SVC-{service:016}"
            )?;
        }
        for (service, backends) in self.changed_services(change) {
            let chain = format!("KUBE-SVC-{service:016}");
            writeln!(chains, ":{chain} - [0:0]")?;
            writeln!(rules, "-A {chain} ! -s 10.244.0.0/16 -j KUBE-MARK-MASQ")?;
            for (index, backend) in backends.iter().enumerate() {
                let (target, address) =
                    (format!("KUBE-SEP-{backend:016}"), backend_address(*backend));
                let share = 1.0 / (backends.len() - index) as f64;
                let random = format!("-m statistic --mode random --probability {share:.5}");
                writeln!(chains, ":{target} - [0:0]")?;
                writeln!(rules, "-A {chain} {random} -j {target}")?;
                writeln!(rules, "-A {target} -s {address} -j KUBE-MARK-MASQ")?;
                writeln!(
                    rules,
                    "-A {target} -p tcp -j DNAT --to-destination {address}:8080"
                )?;
            }
        }
        if let Some((_, removed)) = change {
            writeln!(chains, ":KUBE-SEP-{removed:016} - [0:0]")?;
            writeln!(rules, "-X KUBE-SEP-{removed:016}")?;
        } else {
            rules += "-A PREROUTING -j KUBE-SERVICES\n-A OUTPUT -j KUBE-SERVICES\n";
            filter += "-I FORWARD -j KUBE-FORWARD\n-I INPUT -j KUBE-FIREWALL\n";
        }
        Ok(format!(
            "*filter\n{filter}COMMIT\n*nat\n{chains}{rules}COMMIT\n"
        ))
    }

    fn nftables(&self, change: Option<(usize, u32)>) -> Result<String> {
        const TABLE: &str = "ip kube-proxy";
        let mut script = String::new();
        if change.is_none() {
            writeln!(
                script,
                "table {TABLE} {{
                    map service-ips {{ type ipv4_addr . inet_proto . inet_service : verdict; }}
                    chain mark-for-masquerade {{ meta mark set meta mark | 0x4000; }}
                    chain services {{ ip daddr . meta l4proto . th dport vmap @service-ips; }}
                    chain endpoints-check {{ }}
                    chain filter-input {{ type filter hook input priority -110; ct state new jump endpoints-check; }}
                    chain filter-forward {{ type filter hook forward priority -110; ct state new jump endpoints-check; }}
                    chain nat-prerouting {{ type nat hook prerouting priority -100; jump services; }}
                    chain nat-output {{ type nat hook output priority -100; jump services; }}
                }}"
            )?;
        }
        for (service, backends) in self.changed_services(change) {
            let mut targets = Vec::new();
            for (index, backend) in backends.iter().enumerate() {
                let (chain, address) = (
                    format!("{TABLE} endpoint-{backend}"),
                    backend_address(*backend),
                );
                writeln!(script, "add chain {chain}\nflush chain {chain}")?;
                writeln!(
                    script,
                    "add rule {chain} ip saddr {address} jump mark-for-masquerade"
                )?;
                writeln!(
                    script,
                    "add rule {chain} meta l4proto tcp dnat to {address}:8080"
                )?;
                targets.push(format!("{index} : goto endpoint-{backend}"));
            }
            let (chain, count) = (format!("{TABLE} service-{service}"), targets.len());
            let (targets, address) = (targets.join(", "), service_address(service));
            writeln!(script, "add chain {chain}\nflush chain {chain}")?;
            writeln!(
                script,
                "add rule {chain} numgen random mod {count} vmap {{ {targets} }}"
            )?;
            let element = format!("{address} . tcp . 80 : goto service-{service}");
            writeln!(script, "add element {TABLE} service-ips {{ {element} }}")?;
        }
        if let Some((_, removed)) = change {
            // kube-proxy deletes an unused chain only in a later sync.
            writeln!(script, "flush chain {TABLE} endpoint-{removed}")?;
        }
        Ok(script)
    }
}
