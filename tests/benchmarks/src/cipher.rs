//! The ciphers that a benchmark can use, and the installation of SAs with them.

use std::process::Command;

use anyhow::{Context as _, Result};

use overlay_tests::lab::{
    Netns,
    command::{self, DEFAULT_TIMEOUT},
};

/// Encryption of the overlay network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "kebab-case")]
pub enum Cipher {
    /// Unencrypted, without IPsec.
    Plain,
    /// AES-256-GCM with a 128-bit ICV. WireGuard uses ChaCha20-Poly1305.
    AesGcm,
    /// ESP that neither encrypts nor authenticates, to measure the packet path without the cost of
    /// cryptography. Only this benchmark installs such SAs; the agent cannot.
    Null,
}

impl Cipher {
    /// Returns the name that appears in the benchmark's output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::AesGcm => "aes-gcm",
            Self::Null => "null",
        }
    }

    pub fn is_encrypted(self) -> bool {
        self != Self::Plain
    }

    /// Returns the algorithm arguments for `ip xfrm state`. The AES key is derived from `seed` and
    /// is not secret.
    fn algorithm_args(self, seed: u32) -> Vec<String> {
        match self {
            Self::Plain => Vec::new(),
            Self::AesGcm => {
                let key = format!("{seed:08x}").repeat(9);
                ["aead", "rfc4106(gcm(aes))", &format!("0x{key}"), "128"]
                    .map(str::to_owned)
                    .into()
            }
            Self::Null => ["enc", "ecb(cipher_null)", "", "auth", "digest_null", ""]
                .map(str::to_owned)
                .into(),
        }
    }

    /// Installs an SA with this cipher in `netns`, with extended sequence numbers and replay
    /// protection.
    pub(super) fn install_sa(self, netns: &Netns, sa: &Sa) -> Result<()> {
        let mut command = sa.command(netns, "add");
        command.args(["reqid", &sa.reqid.to_string(), "mode", &sa.mode]);
        command.args(["flag", "esn", "replay-window", "1024"]);
        command.args(self.algorithm_args(sa.spi));
        if let Some(if_id) = &sa.if_id {
            command.args(["if_id", if_id]);
            command.args(["sel", "src", &sa.source, "dst", &sa.destination]);
        }
        command::capture(&mut command, DEFAULT_TIMEOUT)
            .with_context(|| {
                format!(
                    "failed to install an SA with the cipher {} in {}",
                    self.name(),
                    netns.name()
                )
            })
            .map(drop)
    }
}

/// Kernel modules that every competitor needs for its best performance. On a normal host, udev
/// loads `aesni_intel` based on the CPU's features. `esp4_offload` lets ESP use GSO, and neither
/// Docker nor `ip xfrm` loads it automatically.
const CRYPTO_MODULES: [&str; 4] = ["aesni_intel", "esp4_offload", "wireguard", "vxlan"];

/// Loads [`CRYPTO_MODULES`]. Failures are ignored, because a module may be built in or unavailable.
pub fn load_modules() {
    for module in CRYPTO_MODULES {
        let _absent = command::run_args("modprobe", module);
    }
}

/// Returns the driver that the kernel chose for AES-GCM in ESP. The driver is only listed after an
/// SA has used it.
pub(super) fn aes_driver() -> Option<String> {
    let proc_crypto = std::fs::read_to_string("/proc/crypto").ok()?;
    parse_aes_driver(&proc_crypto).map(str::to_owned)
}

/// Finds the `driver` field that follows the name of ESP's AES-GCM algorithm in `/proc/crypto`.
fn parse_aes_driver(proc_crypto: &str) -> Option<&str> {
    let mut lines = proc_crypto.lines().filter_map(|line| line.split_once(':'));
    lines.find(|(field, value)| field.trim() == "name" && value.trim() == "rfc4106(gcm(aes))")?;
    let (_, driver) = lines.find(|(field, _)| field.trim() == "driver")?;
    Some(driver.trim())
}

/// The parameters of an SA, excluding its cipher and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sa {
    pub(super) source: String,
    pub(super) destination: String,
    pub(super) spi: u32,
    pub(super) reqid: u32,
    pub(super) mode: String,
    pub(super) if_id: Option<String>,
}

impl Sa {
    fn command(&self, netns: &Netns, verb: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["-n", netns.name(), "xfrm", "state", verb]);
        command.args(["src", &self.source, "dst", &self.destination]);
        command.args(["proto", "esp", "spi", &format!("{:#x}", self.spi)]);
        command
    }
}

/// Replaces the agent's SAs in `netns` with SAs that use `cipher` and are otherwise identical.
pub(super) fn replace_sas(netns: &Netns, cipher: Cipher) -> Result<()> {
    let output = netns.ip("xfrm state list nokeys")?;
    for sa in parse_sas(&output)? {
        command::capture(&mut sa.command(netns, "delete"), DEFAULT_TIMEOUT)?;
        cipher.install_sa(netns, &sa)?;
    }
    Ok(())
}

/// Parses the output of `ip xfrm state`.
fn parse_sas(output: &str) -> Result<Vec<Sa>> {
    let mut found: Vec<Sa> = Vec::new();
    for line in output.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let after = |word: &str| {
            let at = words.iter().position(|found| *found == word)?;
            words.get(at + 1).map(|value| (*value).to_owned())
        };
        if !line.starts_with(char::is_whitespace) {
            found.push(Sa {
                source: after("src").context("the SA has no source address")?,
                destination: after("dst").context("the SA has no destination address")?,
                spi: 0,
                reqid: 0,
                mode: String::new(),
                if_id: None,
            });
            continue;
        }
        let Some(sa) = found.last_mut() else {
            continue;
        };
        if let (Some(spi), Some(reqid), Some(mode)) = (after("spi"), after("reqid"), after("mode"))
        {
            sa.spi = u32::from_str_radix(spi.trim_start_matches("0x"), 16)
                .context("failed to parse an SPI")?;
            sa.reqid = parse_number(&reqid)?;
            sa.mode = mode;
        }
        if let Some(if_id) = after("if_id") {
            sa.if_id = Some(if_id);
        }
    }
    Ok(found)
}

/// Parses a number such as `7`, or `7(0x00000007)` as newer versions of `ip` print it.
fn parse_number(text: &str) -> Result<u32> {
    let digits = text.split('(').next().unwrap_or(text);
    digits
        .parse()
        .with_context(|| format!("failed to parse the number {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const XFRM_STATE_OUTPUT: &str = "\
src 192.0.2.1 dst 192.0.2.2
\tproto esp spi 0x00001010 reqid 7304044 mode transport
\treplay-window 0 flag esn
\tanti-replay esn context:
\t seq-hi 0x0, seq 0x0, oseq-hi 0x0, oseq 0x0
\tsel src 0.0.0.0/0 dst 0.0.0.0/0
src 192.0.2.2 dst 192.0.2.1
\tproto esp spi 0x00002010 reqid 7304044(0x006f736c) mode beet
\tif_id 0x6f766c
\tsel src 192.0.2.2/32 dst 192.0.2.1/32
";

    #[test]
    fn aes_driver_is_parsed_from_proc_crypto() {
        let proc_crypto = "name         : gcm(aes)\ndriver       : other\n\n\
                     name         : rfc4106(gcm(aes))\ndriver       : rfc4106-gcm-aesni\n";
        assert_eq!(parse_aes_driver(proc_crypto), Some("rfc4106-gcm-aesni"));
        assert_eq!(parse_aes_driver("name         : gcm(aes)\n"), None);
    }

    #[test]
    fn sas_are_parsed_from_ip_xfrm_output() {
        let found = parse_sas(XFRM_STATE_OUTPUT).unwrap();
        assert_eq!(found.len(), 2);
        assert_eq!(
            (found[0].spi, &*found[0].mode, &found[0].if_id),
            (0x1010, "transport", &None)
        );
        assert_eq!(found[1].reqid, 7_304_044);
        assert_eq!(found[1].if_id.as_deref(), Some("0x6f766c"));
        assert_eq!(found[1].source, "192.0.2.2");
    }
}
