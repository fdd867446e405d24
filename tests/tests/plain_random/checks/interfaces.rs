//! Checks that no agent has undone a container's change of its own interface.

use anyhow::Result;

use super::expect_none;
use crate::plain_random::{container::OWN_MTU, world::World};

pub fn check(world: &World) -> Result<()> {
    let undone = world.containers.iter().filter_map(|(name, container)| {
        let changed = container.changed_interface?;
        let (index, mtu) = container.interface()?;
        (index == changed && mtu != OWN_MTU).then(|| format!("{name} got the MTU {mtu} back"))
    });
    expect_none(&Vec::from_iter(undone))
}
