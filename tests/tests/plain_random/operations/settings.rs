//! Changes the settings of running agents.

use anyhow::Result;

use crate::plain_random::world::World;

/// The setting has an effect only on an older kernel, such as with `--kernel 6.12`.
pub fn change_loopback_flowtable(world: &mut World) -> Result<()> {
    let hosts = world.responsive(world.members());
    let (host, mode) = (world.pick(&hosts)?, world.pick(&["on", "on", "off"])?);
    (world.cluster.agent(host)?).configure_data_plane("loopback_flowtable", &format!("{mode:?}"))
}
