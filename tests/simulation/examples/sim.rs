//! Simulates clusters and prints the results that `gossip.md` and `rotation.md` in
//! `docs/development/benchmarks` record.
//!
//! ```sh
//! cargo run --release -p overlay-simulation --example sim -- \
//!     [rotation|churn] --sizes 3,25,100 --seed 1 --format table
//! ```

use std::{env, process::ExitCode};

use overlay_simulation::{ChurnReport, ChurnSettings, GossipReport, RotationReport, seconds};

const USAGE: &str = "usage: sim [rotation|churn] [--sizes N,N,…] [--seed N] [--loss FRACTION] \
                     [--format table|json]";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scenario {
    Gossip,
    Rotation,
    Churn,
}

struct Options {
    scenario: Scenario,
    sizes: Vec<usize>,
    seed: u64,
    loss: f64,
    json: bool,
}

fn parse_options() -> Option<Options> {
    let mut options = Options {
        scenario: Scenario::Gossip,
        sizes: vec![3, 25, 100, 500],
        seed: 1,
        loss: 0.01,
        json: false,
    };
    let mut args = env::args().skip(1);
    while let Some(name) = args.next() {
        let scenario = match name.as_str() {
            "rotation" => Some(Scenario::Rotation),
            "churn" => Some(Scenario::Churn),
            _ => None,
        };
        if let Some(scenario) = scenario {
            options.scenario = scenario;
            continue;
        }
        let value = args.next()?;
        match name.as_str() {
            "--sizes" => {
                let sizes = value.split(',');
                let sizes = sizes.map(|size| size.parse().ok().filter(|n| *n > 1));
                options.sizes = sizes.collect::<Option<_>>()?;
            }
            "--seed" => options.seed = value.parse().ok()?,
            "--loss" => options.loss = value.parse().ok().filter(|l| (0.0..1.0).contains(l))?,
            "--format" => {
                options.json = match value.as_str() {
                    "json" => true,
                    "table" => false,
                    _ => return None,
                };
            }
            _ => return None,
        }
    }
    (options.scenario == Scenario::Gossip || !options.json).then_some(options)
}

fn main() -> ExitCode {
    let Some(Options {
        scenario,
        sizes,
        seed,
        loss,
        json,
    }) = parse_options()
    else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let mut reports = Vec::new();
    match scenario {
        Scenario::Gossip if json => {}
        Scenario::Gossip => println!("{}", GossipReport::TABLE_HEADER),
        Scenario::Rotation => println!("{}", RotationReport::TABLE_HEADER),
        Scenario::Churn => println!("{}", ChurnReport::TABLE_HEADER),
    }
    for size in sizes {
        eprintln!("simulating {size} nodes …");
        let row = match scenario {
            Scenario::Gossip if json => {
                reports.push(overlay_simulation::measure_gossip(size, seed, loss).to_json());
                continue;
            }
            Scenario::Gossip => overlay_simulation::measure_gossip(size, seed, loss).table_row(),
            Scenario::Rotation => {
                overlay_simulation::measure_rotation(size, seed, loss).table_row()
            }
            Scenario::Churn => overlay_simulation::measure_churn(ChurnSettings {
                nodes: size,
                // Even a tiny cluster needs 150 pods that can stop.
                endpoints_per_node: 150_u32.div_ceil(size as u32).max(30),
                changes_per_second: 100,
                duration: seconds(3),
                seed,
                loss,
            })
            .table_row(),
        };
        println!("{row}");
    }
    if json {
        println!("{}", serde_json::Value::from(reports));
    }
    ExitCode::SUCCESS
}
