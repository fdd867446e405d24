//! The benchmark of a full link, which compares the delay of light flows behind a fair qdisc.

use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_tests::lab::{Counters, WIRE};

use super::{
    Cipher, Competitor, Rig, WIRE_MTU,
    load::contention::{Contention, HeavyLoad},
    load_modules,
};

/// Options of the benchmark of a full link.
#[derive(Debug, Clone, clap::Args)]
pub struct FullLinkOptions {
    /// Setups to compare
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "ours,docker,wireguard-routed"
    )]
    pub competitors: Vec<Competitor>,
    /// Loads that fill the link
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = HeavyLoad::ALL)]
    pub loads: Vec<HeavyLoad>,
    /// Rates of the link
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "20,200",
        value_name = "MBIT"
    )]
    pub rates: Vec<u32>,
    /// Qdiscs below the shaper
    #[arg(long, value_delimiter = ',', default_value = "fq_codel,fq")]
    pub qdiscs: Vec<String>,
    /// Duration of each measurement
    #[arg(long, default_value_t = 6)]
    pub seconds: u64,
}

/// The result of one load on one setup.
#[derive(Debug, serde::Serialize)]
pub struct FullLinkResult {
    #[serde(flatten)]
    pub contention: Contention,
    /// The ESP packets that the receiver rejected as too old.
    pub replay_drops: u64,
}

impl Rig {
    /// Shapes the client's link to `mbit` Mbit/s, and measures `load` on it.
    pub fn fill_link(
        &self,
        mbit: u32,
        qdisc: &str,
        load: HeavyLoad,
        duration: Duration,
    ) -> Result<FullLinkResult> {
        let [sender, receiver] = self.hosts()?;
        let rejected = || {
            let counters = Counters::read(receiver)?;
            // With extended sequence numbers, a very old packet fails the integrity check instead.
            anyhow::Ok(
                counters.get("XfrmInStateSeqError")? + counters.get("XfrmInStateProtoError")?,
            )
        };
        let (before, burst) = (rejected()?, (mbit / 3).max(16));
        let shaper = format!(
            "qdisc add dev {WIRE} root handle 7: tbf rate {mbit}mbit burst {burst}k limit 1m\n\
             qdisc add dev {WIRE} parent 7:1 {qdisc}"
        );
        sender.batch("tc", &shaper)?;
        let contention = load.run(&self.load_path()?, mbit, duration)?;
        let replay_drops = rejected()? - before;
        sender.run("tc", &format!("qdisc del dev {WIRE} root"))?;
        Ok(FullLinkResult {
            contention,
            replay_drops,
        })
    }
}

/// Runs the benchmark, and prints one JSON line for each measurement.
pub fn run_full_link(options: &FullLinkOptions) -> Result<()> {
    load_modules();
    let mut rigs = Vec::new();
    for &competitor in &options.competitors {
        let rig = Rig::build(competitor, Cipher::AesGcm, WIRE_MTU)
            .with_context(|| format!("failed to set up {}", competitor.name()))?;
        rig.wait_for_connectivity()?;
        rigs.push(rig);
    }
    let duration = Duration::from_secs(options.seconds);
    let links =
        (options.rates.iter()).flat_map(|mbit| options.qdiscs.iter().map(move |it| (mbit, it)));
    for (&mbit, qdisc) in links {
        for &load in &options.loads {
            for rig in &rigs {
                let (link, setup) = (format!("{mbit} Mbit/s, {qdisc}"), rig.competitor().name());
                let name = format!("{link}, {}, {setup}", load.name());
                let result = (rig.fill_link(mbit, qdisc, load, duration))
                    .with_context(|| format!("the measurement failed: {name}"))?;
                eprintln!("{name}: {result:.0?}");
                let mut row = serde_json::to_value(result)?;
                (row["link"], row["load"], row["setup"]) =
                    (link.into(), load.name().into(), setup.into());
                println!("{row}");
            }
        }
    }
    Ok(())
}
