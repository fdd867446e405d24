//! Simulates clusters and prints the results that `gossip.md` and `rotation.md` in
//! `docs/development/benchmarks` record.
//!
//! ```sh
//! cargo run --release -p overlay-simulation --example sim -- \
//!     [rotation] --sizes 3,25,100 --seed 1 --format table
//! ```

use std::{env, process::ExitCode};

use overlay_simulation::{GossipReport, RotationReport};

const USAGE: &str =
    "usage: sim [rotation] [--sizes N,N,…] [--seed N] [--loss FRACTION] [--format table|json]";

struct Options {
    rotation: bool,
    sizes: Vec<usize>,
    seed: u64,
    loss: f64,
    json: bool,
}

fn parse_options() -> Option<Options> {
    let mut options = Options {
        rotation: false,
        sizes: vec![3, 25, 100, 500],
        seed: 1,
        loss: 0.01,
        json: false,
    };
    let mut args = env::args().skip(1);
    while let Some(name) = args.next() {
        if name == "rotation" {
            options.rotation = true;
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
    (!(options.rotation && options.json)).then_some(options)
}

fn main() -> ExitCode {
    let Some(Options {
        rotation,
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
    match rotation {
        true => println!("{}", RotationReport::TABLE_HEADER),
        false if !json => println!("{}", GossipReport::TABLE_HEADER),
        false => {}
    }
    for size in sizes {
        eprintln!("simulating {size} nodes …");
        if rotation {
            println!(
                "{}",
                overlay_simulation::measure_rotation(size, seed, loss).table_row()
            );
            continue;
        }
        let report = overlay_simulation::measure_gossip(size, seed, loss);
        match json {
            true => reports.push(report.to_json()),
            false => println!("{}", report.table_row()),
        }
    }
    if json {
        println!("{}", serde_json::Value::from(reports));
    }
    ExitCode::SUCCESS
}
