//! Applies random operations to a swarm that a cluster follows.

use anyhow::{Context as _, Result};
use overlay_tests::container_hosts::DockerRelease;
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::world::{Operation, Role, World};

const SEED_ENV: &str = "OVERLAY_SWARM_SEED";
const HOSTS: u32 = 4;
const STEPS: u32 = 10;

/// Lists the series of operations that leave the swarm with a working manager.
fn choices(world: &World, unusable: &[u32]) -> Vec<Vec<Operation>> {
    use Operation::{
        Destroy, ForceNewCluster, Join, Readopt, Recreate, Reinstall, Remove, RemoveConfigs,
        RestartAgent, RotateSwarmToken, SetRole,
    };
    let managers = Vec::from_iter(world.managers());
    let mut choices = vec![vec![RotateSwarmToken], vec![RemoveConfigs]];
    choices.extend(managers.iter().map(|it| vec![Readopt(*it)]));
    for node in (1..=HOSTS).filter(|it| !unusable.contains(it)) {
        let Some(role) = world.roles.get(&node) else {
            choices.extend([Role::Worker, Role::Manager].map(|it| vec![Join(node, it)]));
            continue;
        };
        choices.extend([vec![RestartAgent(node)], vec![Recreate(node)]]);
        let other = managers.iter().copied().find(|it| *it != node);
        match (role, other) {
            (Role::Worker, _) => choices.extend([
                vec![SetRole(node, Role::Manager)],
                vec![Remove(node)],
                vec![Reinstall(node)],
            ]),
            (Role::Manager, None) => choices.push(vec![Reinstall(node), ForceNewCluster(node)]),
            (Role::Manager, Some(other)) => {
                choices.extend([vec![SetRole(node, Role::Worker)], vec![Reinstall(node)]]);
                choices.push(match managers.len() {
                    2 => vec![Destroy(node), ForceNewCluster(other), Remove(node)],
                    _ => vec![Destroy(node), Remove(node)],
                });
            }
        }
    }
    choices
}

#[test]
#[ignore = "takes about ten minutes: run with --long"]
fn cluster_follows_random_operations_on_the_swarm() -> Result<()> {
    let seed = std::env::var(SEED_ENV).map_or(Ok(1), |it| it.parse())?;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World::new(HOSTS as usize, &[DockerRelease::Newest])?;
    world.set_up(&[1, 2, 3])?;
    let (mut history, mut destroyed) = (Vec::new(), Vec::new());
    for _ in 0..STEPS {
        let step = choices(&world, &destroyed)
            .choose(&mut rng)
            .context("no operation")?
            .clone();
        if let [Operation::Destroy(node), ..] = step[..] {
            destroyed.push(node);
        }
        history.push(step.clone());
        world
            .step(&step)
            .with_context(|| format!("{SEED_ENV}={seed}: {history:?}"))?;
    }
    Ok(())
}
