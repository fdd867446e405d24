//! Tests that the pod network recovers without a command, whichever Nodes vanish and whenever etcd
//! is restored. [`world`] has the operations, and the promises that it checks after each step.

pub mod world;

use anyhow::Result;
use overlay_tests::kubernetes::{Kubernetes, KubernetesRelease};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};

use self::world::{Layout, Operation, World};
use super::DISABLE_ENCRYPTION;

/// The number of machines. They are the hosts 2 to 5.
pub const HOSTS: u32 = 4;

#[test]
#[ignore = "repeats a scenario of `tests/orchestrators`: run with --long"]
fn hosted_cluster_outlives_two_managers_and_then_all_managers() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, HOSTS, |cluster| {
        let mut world = World::install(cluster, Layout::Hosted, &[DISABLE_ENCRYPTION])?;
        let managers = world.wait_for_managers(3)?;
        let (lost, replaced) = (managers[0], managers[1]);
        world.step(&[
            Operation::Destroy(lost),
            Operation::Destroy(replaced),
            Operation::Add(replaced),
        ])?;
        let managers = world.wait_for_managers(3)?;
        world.step(&[Operation::Add(lost)])?;
        let mut step = Vec::from_iter(managers.iter().copied().map(Operation::Destroy));
        step.extend([Operation::DeleteDeadNodes, Operation::Add(managers[0])]);
        world.step(&step)
    })
}

#[test]
#[ignore = "it needs its own cluster for three minutes"]
fn evicted_manager_does_not_return_with_a_restored_etcd() -> Result<()> {
    use Operation::*;

    Kubernetes::run(KubernetesRelease::Newest, HOSTS, |cluster| {
        let mut world =
            World::install(cluster, Layout::OneControlPlaneNode, &[DISABLE_ENCRYPTION])?;
        world.step(&[BackUpEtcd])?;
        world.step(&[EvictWhileOff(2), MakeEligible(3)])?;
        world.step(&[Destroy(3), RestoreEtcd, Return(2), JoinControlPlane(4)])
    })
}

/// `PROPTEST_RNG_SEED` selects the operations.
pub fn run_random_steps(
    cluster: &mut Kubernetes,
    changes: &[(&str, &str)],
    steps: u32,
) -> Result<()> {
    let seed = std::env::var("PROPTEST_RNG_SEED").map_or(Ok(1), |it| it.parse())?;
    let mut rng = StdRng::seed_from_u64(seed);
    let layout = [Layout::Hosted, Layout::OneControlPlaneNode][rng.random_range(0..2)];
    println!("PROPTEST_RNG_SEED={seed}: {layout:?}");
    let mut world = World::install(cluster, layout, changes)?;
    world.step(&[Operation::BackUpEtcd])?;
    for _ in 0..steps {
        let (mut step, mut free) = (Vec::new(), Vec::new());
        for host in 2..2 + HOSTS {
            match world.is_running(host) {
                true if rng.random_bool(0.45) => step.push(Operation::Destroy(host)),
                true => continue,
                false => {}
            }
            free.push(host);
        }
        match rng.random_range(0..4) {
            0 => step.push(Operation::RestoreEtcd),
            1 => step.push(Operation::DeleteDeadNodes),
            2 => step.insert(0, Operation::BackUpEtcd),
            _ => {}
        }
        let count = rng.random_range(1..=2);
        for host in free.into_iter().sample(&mut rng, count) {
            step.push([Operation::Reimage(host), Operation::Add(host)][rng.random_range(0..2)]);
        }
        step.push(Operation::EnsureEligibleNode);
        world.step(&step)?;
    }
    Ok(())
}

#[test]
#[ignore = "each step takes a minute"]
fn pods_outlive_random_losses_of_nodes_and_restores_of_etcd() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, HOSTS, |cluster| {
        run_random_steps(cluster, &[DISABLE_ENCRYPTION], 8)
    })
}
