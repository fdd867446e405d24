//! Applies an operator's actions and faults at random, and compares the cluster with a model.
//!
//! A seed selects a [`variant`] of the cluster and a [`schedule`] of [`operations`]. After each
//! round of steps, the [`runner`] ends all faults, follows the [`remedies`] that `overlay status`
//! prints, and waits until the cluster passes the [`checks`] against the [`model`].

mod checks;
mod commands;
mod container;
mod heal;
mod hosts;
mod model;
mod operations;
mod outages;
mod remedies;
mod runner;
mod sabotage;
mod schedule;
mod variant;
mod world;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

pub(crate) use self::runner::run_chosen_seeds;
use self::{
    runner::{Plan, Tally},
    variant::Variant,
};

/// The seed of the default test run. Its variant needs neither etcd nor the previous release.
const SHORT_SEED: u64 = 1187;

#[test]
fn short_seed_matches_the_model() -> Result<()> {
    let plan = Plan {
        variant: Variant::from_seed(SHORT_SEED, false),
        rounds: 2,
        left_out: BTreeSet::new(),
    };
    let mut tally = Tally::default();
    runner::run(&plan, &mut tally)?;
    println!("{tally}");
    // No scripted test restarts the agents of a plain cluster under traffic.
    ensure!(
        tally.runs("rolling_restart") > 0,
        "seed {SHORT_SEED} does not restart all agents any more: choose another seed"
    );
    Ok(())
}

#[test]
#[ignore = "takes minutes for each seed, and needs an idle machine: run with --long"]
fn chosen_seeds_match_the_model() -> Result<()> {
    run_chosen_seeds(false)
}
