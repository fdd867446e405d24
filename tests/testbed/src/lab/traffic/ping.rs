//! Pings from a network namespace. ping(8) runs only where a test needs its output.

use std::{net::IpAddr, process::Command, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};

use super::icmp_echo::{Fragmentation, IcmpEcho};
use crate::lab::{Netns, command};

/// A builder for one run of ping.
#[derive(Debug, Clone)]
pub struct Ping<'a> {
    from: &'a Netns,
    to: IpAddr,
    count: u32,
    interval: Duration,
    size: u32,
    fragmentation: Option<Fragmentation>,
    tos: u8,
}

/// The results that ping reported.
#[derive(Debug, Clone)]
pub struct PingResult {
    pub sent: u32,
    pub received: u32,
    /// Average round-trip time in milliseconds.
    pub average: Option<f64>,
    /// The complete standard output and standard error of ping.
    pub output: String,
}

impl<'a> Ping<'a> {
    /// Prepares a ping of five packets, 20 ms apart.
    pub fn new(from: &'a Netns, to: IpAddr) -> Self {
        Self {
            from,
            to,
            count: 5,
            interval: Duration::from_millis(20),
            size: 56,
            fragmentation: None,
            tos: 0,
        }
    }

    pub fn count(mut self, count: u32) -> Self {
        self.count = count;
        self
    }

    pub fn interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Sets the number of payload bytes after the ICMP header.
    pub fn size(mut self, size: u32) -> Self {
        self.size = size;
        self
    }

    /// Forbids fragmentation, including by the sender (`-M do`).
    pub fn dont_fragment(mut self) -> Self {
        self.fragmentation = Some(Fragmentation::Forbidden);
        self
    }

    /// Allows fragmentation, including by routers (`-M dont`).
    pub fn allow_fragmentation(mut self) -> Self {
        self.fragmentation = Some(Fragmentation::Allowed);
        self
    }

    /// Sets the size of the whole IP packet, and forbids fragmentation.
    pub fn packet_size(self, bytes: u32) -> Self {
        let headers = if self.to.is_ipv4() { 28 } else { 48 };
        self.size(bytes - headers).dont_fragment()
    }

    /// Sets the byte of the IP header that holds DSCP and ECN.
    pub fn tos(mut self, tos: u8) -> Self {
        self.tos = tos;
        self
    }

    /// Runs ping(8). Packet loss is reported in the result and is not an error.
    ///
    /// ping derives its wait for the last reply from the earlier round-trip times, so it can miss
    /// that reply on a busy machine. Use [`Self::expect_no_loss`] to require every reply.
    pub fn run(&self) -> Result<PingResult> {
        let interval = self.interval.as_secs_f64();
        let mut ping = Command::new("ping");
        // The parser expects English, and loading a locale takes time.
        ping.env("LC_ALL", "C");
        ping.args(["-n", "-W", "1", "-c", &self.count.to_string()]);
        ping.args(["-i", &format!("{interval:.3}")]);
        ping.args(["-s", &self.size.to_string()]);
        if let Some(fragmentation) = self.fragmentation {
            ping.arg("-M").arg(match fragmentation {
                Fragmentation::Forbidden => "do",
                Fragmentation::Allowed => "dont",
            });
        }
        if self.tos != 0 {
            ping.args(["-Q", &self.tos.to_string()]);
        }
        ping.arg(self.to.to_string());
        let timeout = self.interval * self.count * 3 + Duration::from_secs(20);
        let output = self.from.enter(|| command::run(&mut ping, timeout))??;
        let text = format!("{}{}", output.stdout, output.stderr);
        parse(&text).with_context(|| format!("`{}` printed: {text}", command::display(&ping)))
    }

    /// Pings, and fails if any packet is lost.
    pub fn expect_no_loss(&self) -> Result<()> {
        self.expect_replies_within(5)
    }

    /// Like [`Self::expect_no_loss`], but waits only `seconds` after the last request.
    pub fn expect_replies_within(&self, seconds: u32) -> Result<()> {
        self.exchange_echoes(Duration::from_secs(seconds.into()))
            .with_context(|| format!("ping {} from {}", self.to, self.from.name()))
    }

    fn exchange_echoes(&self, timeout: Duration) -> Result<()> {
        let mut echo = IcmpEcho::open(self.from, self.to)?;
        if let Some(fragmentation) = self.fragmentation {
            echo.set_fragmentation(fragmentation)?;
        }
        echo.set_tos(self.tos)?;
        for sequence in 1..=u16::try_from(self.count)? {
            if sequence > 1 {
                thread::sleep(self.interval);
            }
            echo.send(sequence, self.size)?;
        }
        let lost = echo.count_lost(timeout)?;
        ensure!(lost == 0, "{lost} of {} lost", self.count);
        Ok(())
    }
}

fn parse(text: &str) -> Option<PingResult> {
    let line = text
        .lines()
        .find(|line| line.contains("packets transmitted"))?;
    let mut fields = line.split(", ");
    let sent = leading_number(fields.next()?)?;
    let received = leading_number(fields.next()?)?;
    let average = text
        .lines()
        .find(|line| line.starts_with("rtt "))
        .and_then(|line| line.split(" = ").nth(1)?.split('/').nth(1)?.parse().ok());
    Some(PingResult {
        sent,
        received,
        average,
        output: text.to_owned(),
    })
}

fn leading_number(field: &str) -> Option<u32> {
    field.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ping_output_parser_counts_lost_packets() {
        let text = "PING 10.0.0.1\n\n--- 10.0.0.1 ping statistics ---\n\
            3 packets transmitted, 1 received, +2 errors, 66% packet loss, time 40ms\n\
            rtt min/avg/max/mdev = 0.030/0.041/0.060/0.010 ms\n";
        let result = parse(text).unwrap();
        assert_eq!((result.sent, result.received), (3, 1));
        assert_eq!(result.average, Some(0.041));
        assert!(parse("ping: unknown host").is_none());
    }
}
