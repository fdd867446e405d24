//! Measures the TCP payload that a path loses, by counting it at both ends.
//!
//! TCP's own counters cannot do that, because TCP also retransmits segments that are only late.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Netns, command, eventually};

/// Time allowed for segments that are still on their way.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Length of a TCP header with the timestamp option.
const TCP_HEADER_LEN: u64 = 32;

/// Counts the TCP traffic from a namespace to a remote address. Each namespace supports a single
/// meter at a time.
#[derive(Debug)]
pub struct TcpLossMeter<'a> {
    from: &'a Netns,
    to: &'a Netns,
    /// Length of the IP and TCP headers, which segmentation adds and GRO removes.
    header_len: u64,
}

impl<'a> TcpLossMeter<'a> {
    /// Starts to count. No other namespace may send TCP to `ip`.
    pub fn start((from, to, ip): (&'a Netns, &'a Netns, IpAddr)) -> Result<Self> {
        let (family, ip_header_len) = match ip {
            IpAddr::V4(_) => ("ip", 20),
            IpAddr::V6(_) => ("ip6", 40),
        };
        for (netns, hook) in [(from, "postrouting"), (to, "prerouting")] {
            let table = format!(
                "table inet tcp_loss
                delete table inet tcp_loss
                table inet tcp_loss {{
                    counter seen {{}}
                    chain watch {{
                        type filter hook {hook} priority 0
                        {family} daddr {ip} meta l4proto tcp counter name seen
                    }}
                }}\n"
            );
            command::capture_with_input(netns.command("nft").args(["-f", "-"]), &table)?;
        }
        Ok(Self {
            from,
            to,
            header_len: ip_header_len + TCP_HEADER_LEN,
        })
    }

    /// Fails if more than `limit` bytes have been lost since the start. The traffic must have ended.
    pub fn expect_loss_at_most(&self, limit: u64) -> Result<()> {
        let sent = self.payload(self.from)?;
        ensure!(sent > limit, "only {sent} bytes of TCP were sent");
        eventually(ARRIVAL_TIMEOUT, || {
            let lost = sent.saturating_sub(self.payload(self.to)?);
            ensure!(lost <= limit, "{lost} of {sent} bytes of TCP were lost");
            Ok(())
        })
    }

    fn payload(&self, netns: &Netns) -> Result<u64> {
        let text = netns.run("nft", "list counter inet tcp_loss seen")?;
        let number_after = |name: &str| {
            let number = text.split_whitespace().skip_while(|it| *it != name).nth(1);
            number
                .and_then(|it| it.parse::<u64>().ok())
                .with_context(|| format!("no {name} in `{text}`"))
        };
        Ok(number_after("bytes")?.saturating_sub(number_after("packets")? * self.header_len))
    }
}
