//! Pings from a network namespace. ping(8) runs only where a test needs its options or its output.

use std::{net::IpAddr, process::Command, thread, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};

use super::icmp_echo::IcmpEcho;
use crate::lab::{Netns, command};

/// A builder for one run of ping.
#[derive(Debug, Clone)]
pub struct Ping<'a> {
    from: &'a Netns,
    to: IpAddr,
    count: u32,
    interval: Duration,
    size: u32,
    dont_fragment: bool,
    extra: Vec<String>,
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

impl PingResult {
    pub fn lost(&self) -> u32 {
        self.sent - self.received
    }

    fn lost_only_last_reply(&self) -> bool {
        let last = format!("icmp_seq={} ", self.sent);
        self.sent > 1 && self.lost() == 1 && !self.output.contains(&last)
    }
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
            dont_fragment: false,
            extra: Vec::new(),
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
        self.dont_fragment = true;
        self
    }

    /// Sets the size of the whole IP packet, and forbids fragmentation.
    pub fn packet_size(self, bytes: u32) -> Self {
        let headers = if self.to.is_ipv4() { 28 } else { 48 };
        self.size(bytes - headers).dont_fragment()
    }

    pub fn option(mut self, word: &str) -> Self {
        self.extra.push(word.to_owned());
        self
    }

    /// Runs ping. Packet loss is reported in the result and is not an error.
    pub fn run(&self) -> Result<PingResult> {
        self.run_with_timeout(1)
    }

    /// Runs ping, which waits up to `seconds` if it gets no reply.
    ///
    /// Retries once if only the last reply is missing. ping derives its wait for the last reply
    /// from the earlier round-trip times, which can be too short on a busy machine.
    fn run_with_timeout(&self, seconds: u32) -> Result<PingResult> {
        let result = self.run_once(seconds)?;
        match result.lost_only_last_reply() {
            true => self.run_once(seconds),
            false => Ok(result),
        }
    }

    fn run_once(&self, seconds: u32) -> Result<PingResult> {
        let interval = self.interval.as_secs_f64();
        let mut ping = Command::new("ping");
        // The parser expects English, and loading a locale takes time.
        ping.env("LC_ALL", "C");
        let (wait, count) = (seconds.to_string(), self.count.to_string());
        ping.args(["-n", "-W", &wait, "-c", &count]);
        ping.args(["-i", &format!("{interval:.3}")]);
        ping.args(["-s", &self.size.to_string()]);
        if self.dont_fragment {
            ping.args(["-M", "do"]);
        }
        ping.args(&self.extra).arg(self.to.to_string());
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
        if self.extra.is_empty() {
            return self
                .exchange_echoes(Duration::from_secs(seconds.into()))
                .with_context(|| format!("ping {} from {}", self.to, self.from.name()));
        }
        let result = self.run_with_timeout(seconds)?;
        if result.lost() > 0 {
            bail!(
                "{} → {}: {} of {} lost: {}",
                self.from.name(),
                self.to,
                result.lost(),
                result.sent,
                result.output
            );
        }
        Ok(())
    }

    fn exchange_echoes(&self, timeout: Duration) -> Result<()> {
        let mut echo = IcmpEcho::open(self.from, self.to)?;
        if self.dont_fragment {
            echo.forbid_fragmentation()?;
        }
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
        assert_eq!((result.sent, result.received, result.lost()), (3, 1, 2));
        assert_eq!(result.average, Some(0.041));
        assert!(parse("ping: unknown host").is_none());
        let text = |answered| {
            format!(
                "64 bytes from 10.0.0.1: icmp_seq={answered} ttl=64 time=0.05 ms\n\
                 2 packets transmitted, 1 received, 50% packet loss, time 20ms\n"
            )
        };
        assert!(parse(&text(1)).unwrap().lost_only_last_reply());
        assert!(!parse(&text(2)).unwrap().lost_only_last_reply());
    }
}
