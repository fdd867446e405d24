//! Reads the kernel's network counters in a network namespace.
//!
//! The counters come from `/proc/thread-self/net`, because `/proc/net` shows the namespace of the
//! process rather than that of the reading thread.

use std::{collections::BTreeMap, fmt, fs};

use anyhow::{Context as _, Result};

use super::Netns;

/// Counter values by name, such as `XfrmInStateSeqError`, `Tcp RetransSegs` or `wire0 rx_dropped`.
/// The `softnet_dropped` counters cover the whole machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters(BTreeMap<String, u64>);

/// Substrings that identify the names of counters that indicate packet loss.
const LOSS_NAME_PATTERNS: [&str; 9] = [
    "Xfrm", "Retrans", "drop", "Drop", "Discard", "errs", "Errors", "fifo", "Overflow",
];

impl Counters {
    /// Reads the protocol, device and per-CPU backlog counters in `netns`. Also reads the XFRM
    /// counters if the kernel has them (Documentation/networking/xfrm_proc.rst).
    pub fn read(netns: &Netns) -> Result<Self> {
        let read = |file: &str| fs::read_to_string(format!("/proc/thread-self/net/{file}"));
        let texts = netns.enter(|| {
            let xfrm = ["xfrm_stat", "snmp6"].map(|file| read(file).unwrap_or_default());
            ["snmp", "netstat", "dev", "softnet_stat"]
                .map(|file| read(file).with_context(|| format!("read {file}")))
                .into_iter()
                .collect::<Result<Vec<_>>>()
                .map(|texts| (xfrm, texts))
        })?;
        let (xfrm, texts) = texts.with_context(|| format!("counters of {}", netns.name()))?;
        let mut counters = Self::default();
        counters.add_lines(&xfrm.concat());
        if let [snmp, netstat, devices, softnet] = &texts[..] {
            counters.add_protocols(snmp);
            counters.add_protocols(netstat);
            counters.add_devices(devices);
            counters.add_softnet(softnet);
        }
        Ok(counters)
    }

    pub fn get(&self, name: &str) -> Result<u64> {
        let value = self.0.get(name).copied();
        value.with_context(|| format!("this kernel does not count {name}"))
    }

    /// Returns the packets that have entered the detour, on the veth pair or on the netkit pair.
    pub fn detour_packets(&self) -> Result<u64> {
        // Only kernels with netkit have `ovl-split`.
        let split = self.get("ovl-split tx_packets").unwrap_or(0);
        Ok(self.get("ovl-hop tx_packets")? + split)
    }

    /// Returns the counters that have increased since `before`, with the amount of the increase.
    pub fn since(&self, before: &Self) -> Self {
        let added = self.0.iter().map(|(name, value)| {
            let earlier = before.0.get(name).copied().unwrap_or(0);
            (name.clone(), value.saturating_sub(earlier))
        });
        Self(added.filter(|(_, value)| *value > 0).collect())
    }

    /// Returns the counters that indicate lost, retransmitted or rejected packets.
    pub fn losses(&self) -> Self {
        let is_loss = |name: &str| LOSS_NAME_PATTERNS.iter().any(|part| name.contains(part));
        let losses = self.0.iter().filter(|(name, _)| is_loss(name));
        Self(losses.map(|(name, value)| (name.clone(), *value)).collect())
    }

    /// Returns the XFRM error counters. `XfrmOutPolBlock` is excluded, because blocking cleartext
    /// is intended behaviour.
    pub fn xfrm_errors(&self) -> Self {
        let errors = self
            .0
            .iter()
            .filter(|(name, _)| name.starts_with("Xfrm") && !name.starts_with("XfrmOutPolBlock"));
        Self(errors.map(|(name, value)| (name.clone(), *value)).collect())
    }

    pub fn nonzero(&self) -> Self {
        self.since(&Self::default())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, name: String, value: &str, radix: u32) {
        if let Ok(value) = u64::from_str_radix(value, radix) {
            self.0.insert(name, value);
        }
    }

    /// Parses `xfrm_stat` or `snmp6`, which have a name and a value on each line.
    fn add_lines(&mut self, text: &str) {
        for (name, value) in text
            .lines()
            .filter_map(|line| line.split_once(char::is_whitespace))
        {
            self.add(name.to_owned(), value.trim(), 10);
        }
    }

    /// Parses `snmp` or `netstat`, which have a line of names and a line of values for each
    /// protocol.
    fn add_protocols(&mut self, text: &str) {
        let lines: Vec<_> = text
            .lines()
            .filter_map(|line| line.split_once(": "))
            .collect();
        for &[(protocol, names), (_, values)] in lines.as_chunks().0 {
            for (name, value) in names.split_whitespace().zip(values.split_whitespace()) {
                self.add(format!("{protocol} {name}"), value, 10);
            }
        }
    }

    /// Parses `dev`, in the format of `dev_seq_printf_stats` (net/core/net-procfs.c).
    fn add_devices(&mut self, text: &str) {
        const COLUMNS: [&str; 16] = [
            "rx_bytes",
            "rx_packets",
            "rx_errs",
            "rx_dropped",
            "rx_fifo",
            "rx_frame",
            "rx_compressed",
            "rx_multicast",
            "tx_bytes",
            "tx_packets",
            "tx_errs",
            "tx_dropped",
            "tx_fifo",
            "tx_colls",
            "tx_carrier",
            "tx_compressed",
        ];
        for (device, values) in text.lines().skip(2).filter_map(|line| line.split_once(':')) {
            for (column, value) in COLUMNS.iter().zip(values.split_whitespace()) {
                self.add(format!("{} {column}", device.trim()), value, 10);
            }
        }
    }

    /// Parses `softnet_stat`, in the format of `softnet_seq_show` (net/core/net-procfs.c). The
    /// values are hexadecimal, and the second column counts drops.
    fn add_softnet(&mut self, text: &str) {
        for (cpu, line) in text.lines().enumerate() {
            if let Some(dropped) = line.split_whitespace().nth(1) {
                self.add(format!("cpu{cpu} softnet_dropped"), dropped, 16);
            }
        }
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (name, value)) in self.0.iter().enumerate() {
            let comma = if at > 0 { ", " } else { "" };
            write!(f, "{comma}{name}: {value}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_net_files_are_parsed_by_column() {
        let mut counters = Counters::default();
        counters.add_lines("XfrmInError             \t0\nXfrmOutPolBlock         \t7\n");
        counters.add_protocols(
            "Udp: InDatagrams InErrors\nUdp: 30 4\nTcp: RtoMin RetransSegs\nTcp: 200 5\n",
        );
        counters.add_devices("Inter-|\n face |\nwire0: 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\n");
        counters.add_softnet("0000000a 0000001f 00000000\n");
        assert_eq!(counters.get("XfrmOutPolBlock").unwrap(), 7);
        assert_eq!(counters.get("Tcp RetransSegs").unwrap(), 5);
        assert_eq!(counters.get("wire0 tx_dropped").unwrap(), 12);
        assert_eq!(counters.get("cpu0 softnet_dropped").unwrap(), 31);
        assert!(counters.get("Tcp Unknown").is_err());
        let mut earlier = counters.clone();
        assert!(counters.since(&earlier).is_empty());
        earlier.0.insert("Udp InErrors".to_owned(), 1);
        earlier.0.insert("Udp InDatagrams".to_owned(), 1);
        assert_eq!(
            counters.since(&earlier).losses().to_string(),
            "Udp InErrors: 3"
        );
        assert_eq!(counters.xfrm_errors().to_string(), "XfrmInError: 0");
    }
}
