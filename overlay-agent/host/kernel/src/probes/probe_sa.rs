//! Generates the throwaway SAs with which the agent tests the kernel's IPsec support.

use std::net::IpAddr;

use overlay_dataplane::{
    compile::REPLAY_WINDOW,
    desired::{DataPlaneSettings, Keying},
    objects::{StateKey, StateMode, XfrmState},
};
use overlay_ebpf::abi::{Lane, PeerIndex, Slot, Spi};
use overlay_primitives::secret::KeyMaterial;

/// Returns an SA that has the parameters of the overlay's SAs and a random key.
pub(crate) fn generate(
    settings: &DataPlaneSettings,
    source: IpAddr,
    destination: IpAddr,
    mode: StateMode,
) -> Result<(StateKey, XfrmState), getrandom::Error> {
    let (Ok(peer), Ok(lane)) = (PeerIndex::new(1), Lane::new(0)) else {
        unreachable!("constants in range");
    };
    let key = StateKey {
        source,
        destination,
        spi: Spi::of(peer, Slot::new(0), lane),
    };
    let mut material = [0; KeyMaterial::LEN];
    getrandom::fill(&mut material)?;
    let state = XfrmState {
        mode,
        reqid: settings.reqid,
        replay_window: REPLAY_WINDOW,
        hard_byte_limit: settings.hard_byte_limit,
        hard_age_limit: settings.hard_age_limit,
        encap: None,
        keying: Keying::Keyed(KeyMaterial::new(material)),
    };
    Ok((key, state))
}
