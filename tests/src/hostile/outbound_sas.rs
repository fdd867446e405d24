//! Reads the sequence numbers and packet counts of a node's outbound SAs.

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::{Context as _, Result, ensure};

use crate::lab::Netns;

/// The kernel's counters for one outbound SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutboundSa {
    /// The last extended (64-bit) sequence number that the SA used.
    pub sequence: u64,
    /// Number of packets that the SA has processed. A GSO packet counts as one.
    pub packets: u64,
}

/// Returns the SAs in `netns` with the source address `source`, by SPI, as `ip -s xfrm state`
/// reports them.
pub fn outbound_sas(netns: &Netns, source: IpAddr) -> Result<BTreeMap<u32, OutboundSa>> {
    let text = netns.ip("-s xfrm state list nokeys")?;
    parse(&text, source).with_context(|| format!("read `{text}`"))
}

fn parse(text: &str, source: IpAddr) -> Result<BTreeMap<u32, OutboundSa>> {
    let mut sas = BTreeMap::new();
    let head = format!("src {source} dst ");
    // Each SA starts with an unindented line, and its details are indented.
    let mut block: Vec<&str> = Vec::new();
    for line in text.lines().chain(["src "]) {
        if line.starts_with("src ") {
            if block.first().is_some_and(|first| first.starts_with(&head)) {
                let words: Vec<&str> = block.iter().flat_map(|l| l.split_whitespace()).collect();
                let (spi, sa) = parse_sa(&words).context("an SA without SPI or ESN state")?;
                sas.insert(spi, sa);
            }
            block.clear();
        }
        block.push(line);
    }
    ensure!(!sas.is_empty(), "no SA from {source}");
    Ok(sas)
}

fn parse_sa(words: &[&str]) -> Option<(u32, OutboundSa)> {
    let after = |name: &str| {
        let at = words.iter().position(|word| *word == name)?;
        Some(words.get(at + 1)?.trim_end_matches(','))
    };
    let hex = |text: &str| u64::from_str_radix(text.trim_start_matches("0x"), 16).ok();
    // The SPI is printed as `spi 0x00001010(4112)`.
    let spi = hex(after("spi")?.split('(').next()?)?;
    let sequence = hex(after("oseq-hi")?)? << 32 | hex(after("oseq")?)?;
    // The line after `lifetime current:` has the form `1234(bytes), 5(packets)`.
    let packets = words
        .iter()
        .rfind(|word| word.ends_with("(packets)"))?
        .split('(')
        .next()?
        .parse()
        .ok()?;
    Some((u32::try_from(spi).ok()?, OutboundSa { sequence, packets }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sample output of `ip -s xfrm state` from iproute2 6.1.
    const XFRM_STATE_OUTPUT: &str = "\
src 192.0.2.1 dst 192.0.2.2
\tproto esp spi 0x00001011(4113) reqid 7(0x00000007) mode transport
\treplay-window 0 seq 0x00000000 flag esn (0x00000080)
\taead rfc4106(gcm(aes)) <<Keys hidden>> (288 bits) 128
\tanti-replay esn context:
\t seq-hi 0x0, seq 0x0, oseq-hi 0x1, oseq 0x2a
\t replay_window 1024, bitmap-length 32
\tsel src 0.0.0.0/0 dst 0.0.0.0/0 uid 0
\tlifetime config:
\t  limit: soft (INF)(bytes), hard (INF)(bytes)
\t  limit: soft (INF)(packets), hard (INF)(packets)
\tlifetime current:
\t  34000(bytes), 40(packets)
\t  add 2026-01-01 00:00:00 use 2026-01-01 00:00:01
\tstats:
\t  replay-window 0 replay 0 failed 0
src 192.0.2.2 dst 192.0.2.1
\tproto esp spi 0x00002011(8209) reqid 7(0x00000007) mode beet
";

    #[test]
    fn parser_returns_counters_of_outbound_sas_only() {
        let sas = parse(XFRM_STATE_OUTPUT, "192.0.2.1".parse().unwrap()).unwrap();
        let expected = OutboundSa {
            sequence: (1 << 32) + 42,
            packets: 40,
        };
        assert_eq!(sas, BTreeMap::from([(0x1011, expected)]));
    }
}
