//! Runs an iperf3(1) client and server in two network namespaces.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use crate::lab::{
    Netns,
    command::{self, BackgroundProcess},
    eventually,
};

/// A builder for one iperf3 measurement.
#[derive(Debug, Clone)]
pub struct Iperf<'a> {
    from: &'a Netns,
    to: &'a Netns,
    address: IpAddr,
    options: Vec<String>,
    seconds: u64,
    bytes: Option<u64>,
}

/// The results that the iperf3 client reported.
#[derive(Debug, Clone)]
pub struct IperfResult {
    /// The rate at which the server received data.
    pub bits_per_second: f64,
    /// Number of retransmitted TCP segments.
    pub retransmits: u64,
    /// Number of lost UDP datagrams, out of the `datagrams` that were sent.
    pub lost: u64,
    pub datagrams: u64,
}

impl<'a> Iperf<'a> {
    /// Prepares a measurement of one TCP stream for one second.
    pub fn new(from: &'a Netns, to: &'a Netns, address: IpAddr) -> Self {
        Self {
            from,
            to,
            address,
            options: Vec::new(),
            seconds: 1,
            bytes: None,
        }
    }

    pub fn seconds(mut self, seconds: u64) -> Self {
        self.seconds = seconds;
        self
    }

    /// Makes the measurement transfer a fixed number of bytes instead of running for a fixed time.
    pub fn bytes(mut self, bytes: u64) -> Self {
        self.bytes = Some(bytes);
        self
    }

    /// Adds whitespace-separated options for the iperf3 client.
    pub fn options(mut self, options: &str) -> Self {
        self.options
            .extend(options.split_whitespace().map(str::to_owned));
        self
    }

    /// Starts the server, runs the client, and returns the client's results.
    pub fn run(&self) -> Result<IperfResult> {
        let mut server = self.to.command("iperf3");
        // Bind to one address, so that the server is not reachable from the container's other
        // networks.
        server
            .args(["--server", "--one-off", "--bind"])
            .arg(self.address.to_string());
        let _server = BackgroundProcess::spawn(&mut server)?;
        self.wait_for_server()?;
        let mut client = self.from.command("iperf3");
        client
            .args(["--json", "--client"])
            .arg(self.address.to_string())
            .args(&self.options);
        match self.bytes {
            Some(bytes) => client.args(["--bytes", &bytes.to_string()]),
            None => client.args(["--time", &self.seconds.to_string()]),
        };
        let output = command::run(&mut client, Duration::from_secs(self.seconds + 30))?;
        let json: Value = serde_json::from_str(&output.stdout)
            .with_context(|| format!("iperf3 printed: {}{}", output.stdout, output.stderr))?;
        if let Some(error) = json["error"].as_str() {
            bail!("iperf3 to {}: {error}", self.address);
        }
        let end = &json["end"];
        let udp = !end["sum"].is_null();
        let received = if udp {
            &end["sum"]
        } else {
            &end["sum_received"]
        };
        Ok(IperfResult {
            bits_per_second: received["bits_per_second"].as_f64().unwrap_or(0.0),
            retransmits: end["sum_sent"]["retransmits"].as_u64().unwrap_or(0),
            lost: end["sum"]["lost_packets"].as_u64().unwrap_or(0),
            datagrams: end["sum"]["packets"].as_u64().unwrap_or(0),
        })
    }

    fn wait_for_server(&self) -> Result<()> {
        eventually(Duration::from_secs(10), || {
            let listening = self.to.run("ss", "-Hltn sport = :5201")?;
            if listening.trim().is_empty() {
                bail!("the iperf3 server does not listen");
            }
            Ok(())
        })
    }
}
