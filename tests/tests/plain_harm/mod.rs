//! The test for harm: compares a Debian host that is full of other software with and without the
//! overlay.
//!
//! Each of the [`NEIGHBOURS`] is observed before the installation, and again after each of the
//! [`steps`]. A new feature adds a step. A new kind of object or traffic adds a neighbour.

mod neighbours;
mod steps;
mod world;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{cluster::SETTLE_TIMEOUT, lab::eventually};

use self::{
    neighbours::{NEIGHBOURS, Neighbour},
    steps::{Effect, Step},
    world::World,
};

pub(crate) const LIFE_CYCLE: [&[Step]; 6] = [
    steps::INSTALL,
    steps::OPT_INS,
    steps::NEW_OPT_INS,
    steps::CRASH,
    steps::REBOOT,
    steps::UNINSTALL,
];

#[test]
fn life_cycle_of_a_node_harms_no_other_software() -> Result<()> {
    check(&LIFE_CYCLE, &[])
}

/// Also shows that the neighbours detect harm, because each known fault must appear.
#[test]
fn upgrade_ends_the_known_harm_of_the_previous_release() -> Result<()> {
    let phases = [
        steps::INSTALL_PREVIOUS,
        steps::OPT_INS,
        steps::CRASH,
        steps::UPGRADE,
        steps::NEW_OPT_INS,
        steps::REBOOT,
        steps::UNINSTALL,
    ];
    check(&phases, &[])
}

/// Runs the steps of `phases`, and fails with the first harm to each neighbour. Every network is
/// created with `network_options`.
pub(crate) fn check(phases: &[&[Step]], network_options: &'static [&str]) -> Result<()> {
    let mut world = World::boot(network_options)?;
    let mut watches = start_neighbours(&world)?;
    let mut steps = phases.iter().copied().flatten();
    let result = steps.try_for_each(|step| {
        run_step(&mut world, &mut watches, step).with_context(|| format!("step `{}`", step.name))
    });
    let harm = Vec::from_iter(watches.iter().filter_map(|it| it.harm.as_deref())).join("\n\n");
    result.with_context(|| format!("{harm}\n\n{}", world.diagnostics()))?;
    ensure!(harm.is_empty(), "{harm}");
    let unused = watches.iter().find(|it| it.expected.is_none());
    let unused = unused.map(|it| it.neighbour.name);
    ensure!(unused.is_none(), "no step has started {unused:?}");
    Ok(())
}

/// The state of one neighbour during a run.
struct Watch {
    neighbour: &'static Neighbour,
    /// The observation without the overlay. It is `None` until the neighbour has started.
    expected: Option<String>,
    is_running: bool,
    /// The first unexpected harm. A harmed neighbour is no longer observed.
    harm: Option<String>,
}

impl Watch {
    fn check(&self, world: &World, is_uninstalled: bool) -> Result<()> {
        let found = world.call(self.neighbour.name, "observe")?;
        let expected = self.expected.as_deref().unwrap_or_default();
        let lost = missing_lines(expected, &found);
        ensure!(lost.is_empty(), "lost or changed {lost:#?}");
        let added = missing_lines(&found, expected);
        ensure!(!is_uninstalled || added.is_empty(), "left {added:#?}");
        Ok(())
    }
}

/// Starts the neighbours that do not use the overlay, and records their observations.
fn start_neighbours(world: &World) -> Result<Vec<Watch>> {
    for neighbour in NEIGHBOURS {
        world.call(neighbour.name, "install")?;
    }
    neighbours::start_at_boot(world)?;
    let watch = |neighbour: &'static Neighbour| {
        let is_running = neighbour.starts_after.is_none();
        let observe = || world.call(neighbour.name, "observe");
        Ok(Watch {
            neighbour,
            expected: is_running.then(observe).transpose()?,
            is_running,
            harm: None,
        })
    };
    NEIGHBOURS.iter().map(watch).collect()
}

fn run_step(world: &mut World, watches: &mut [Watch], step: &Step) -> Result<()> {
    let old_release = world.release.clone();
    if step.effect == Effect::Upgrades {
        expect_known_harm(world, watches)?;
    }
    (step.run)(world)?;
    for watch in &mut *watches {
        let neighbour = watch.neighbour;
        let uses_overlay = neighbour.starts_after.is_some();
        if step.effect == Effect::Upgrades && neighbour.is_harmed_by(&old_release) {
            world.call(neighbour.name, "recover")?;
        } else if step.effect == Effect::Leaves && uses_overlay {
            watch.is_running = false;
        } else if neighbour.starts_after == Some(step.name)
            || (step.effect == Effect::Reboots && uses_overlay)
        {
            world.call(neighbour.name, "start")?;
            watch.expected = Some(String::new());
            watch.is_running = true;
        }
    }
    world.settle()?;
    let is_uninstalled = step.effect == Effect::Uninstalls;
    for watch in watches {
        let neighbour = watch.neighbour;
        let is_exempt =
            neighbour.is_harmed_by(&world.release) || (neighbour.is_borrowed && !is_uninstalled);
        if watch.is_running && watch.harm.is_none() && !is_exempt {
            let error = watch.check(world, is_uninstalled).err();
            watch.harm =
                error.map(|it| format!("{} after `{}`: {it:#}", neighbour.name, step.name));
        }
    }
    Ok(())
}

/// Waits until every neighbour that the installed release is known to harm shows that harm.
fn expect_known_harm(world: &World, watches: &[Watch]) -> Result<()> {
    for watch in watches {
        let name = watch.neighbour.name;
        if watch.neighbour.is_harmed_by(&world.release) {
            let harm = eventually(SETTLE_TIMEOUT, || {
                let error = watch.check(world, false).err();
                error.with_context(|| format!("{name} misses the known harm"))
            })?;
            println!(
                "known harm of release {} to {name}: {harm:#}",
                world.release
            );
        }
    }
    Ok(())
}

/// Returns the lines of `expected` that `found` lacks or has in another order.
fn missing_lines<'a>(expected: &'a str, found: &str) -> Vec<&'a str> {
    let found = Vec::from_iter(found.lines());
    let mut rest = &found[..];
    let is_missing = |line: &&str| {
        let position = rest.iter().position(|it| it == line);
        position.inspect(|at| rest = &rest[at + 1..]).is_none()
    };
    expected.lines().filter(is_missing).collect()
}
