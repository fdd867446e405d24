//! Proptest strategies that generate random desired data planes.

use std::collections::BTreeSet;

use overlay_policy::PolicyMode;
use proptest::prelude::*;

use super::{example, identity, index, key, local, network, peer, policy, remote, route, vni};
use crate::{
    desired::{DataPlane, Keying, NetnsRef, Peer},
    path::PathKind,
};

prop_compose! {
    fn any_peer(number: u32)(
        slots in proptest::collection::btree_set(0_u8..3, 0..3),
        lanes in 1_u8..4,
        transmit in 0_usize..4,
        moved in any::<bool>(),
        networks in proptest::collection::btree_set(0_u32..3, 0..2),
        variant in prop_oneof![9 => Just(0_u8), 1 => Just(1)],
    ) -> (Peer, BTreeSet<u32>) {
        let slots: Vec<u8> = slots.into_iter().collect();
        let transmit = slots.get(transmit).copied();
        let mut peer = peer(number, &slots, lanes, transmit);
        if moved {
            peer.vtep = format!("192.0.2.{}", number + 100).parse().unwrap();
        }
        for sa in &mut peer.sas {
            sa.keying = Keying::Keyed(key(sa.direction, number, sa.slot.get(), sa.lane.get(), variant));
        }
        (peer, networks)
    }
}

prop_compose! {
    /// Generates a valid data plane. The value ranges are small, so that two generated data planes
    /// often share objects.
    pub fn any_data_plane()(
        networks in proptest::collection::btree_map(0_u32..3, any::<(bool, bool)>(), 0..4),
        peers in (
            proptest::option::of(any_peer(2)),
            proptest::option::of(any_peer(3)),
            proptest::option::of(any_peer(4)),
        ),
        locals in proptest::collection::btree_map(
            (0_u32..3, 1_u8..4),
            proptest::option::of(proptest::option::of(253_u8..255)),
            0..4,
        ),
        remotes in proptest::collection::btree_map((0_u32..3, 1_u8..5), 2_u32..5, 0..5),
        port in prop_oneof![9 => Just(4789_u16), 1 => Just(4790)],
        esp_in_udp_port in prop_oneof![3 => Just(None), 1 => Just(Some(4500))],
        if_id in prop_oneof![9 => Just(7_u32), 1 => Just(8)],
        shift in prop_oneof![9 => Just(16_u32), 1 => Just(8)],
        probes in proptest::collection::btree_set(proptest::sample::select(&PathKind::ALL[..]), 0..3),
        policies in (
            proptest::collection::btree_map(0_u8..3, 0_u8..12, 0..3),
            proptest::collection::vec(0_u8..3, 0..8),
            proptest::option::weighted(0.2, 4096_u32..4099),
        ),
    ) -> DataPlane {
        let mut desired = example();
        desired.settings.port = port;
        desired.settings.esp_in_udp_port = esp_in_udp_port;
        desired.settings.if_id = if_id;
        if shift != 16 {
            desired.settings.mark.shift = shift;
            desired.settings.mark.mask = 0x600f_ffff;
        }
        desired.networks = networks
            .into_iter()
            .map(|(number, (encrypted, replicate))| {
                let mut network = network(4096 + number, encrypted);
                network.replicate = replicate;
                (network.vni, network)
            })
            .collect();
        let known = |number: u32| desired.networks.contains_key(&vni(4096 + number));
        desired.peers = [peers.0, peers.1, peers.2]
            .into_iter()
            .flatten()
            .map(|(mut peer, networks)| {
                peer.networks = networks
                    .into_iter()
                    .filter(|&number| known(number))
                    .map(|number| vni(4096 + number))
                    .collect();
                (peer.index, peer)
            })
            .collect();
        desired.local_endpoints = locals
            .into_iter()
            .filter(|&((number, _), _)| known(number))
            .map(|((number, host), via)| {
                let mut local = local(4096 + number, host);
                local.routes.extend(via.map(|via| route(4096 + number, via)));
                local
            })
            .collect();
        let remotes = remotes
            .into_iter()
            .filter(|&((number, _), peer)| known(number) && desired.peers.contains_key(&index(peer)))
            .map(|((number, host), peer)| remote(4096 + number, peer, host));
        desired.remote_endpoints = remotes.collect();
        let netns = NetnsRef::Name("probes".into());
        desired.probes = probes.into_iter().map(|path| (path, netns.clone())).collect();
        let (policies, identities, audited) = policies;
        let policies = policies.into_iter().map(|(number, variant)| policy(number, variant));
        desired.policies.policies = policies.map(|(id, it)| (id, it.into())).collect();
        // The remaining endpoints have an unknown identity.
        let locals = desired.local_endpoints.iter().map(|it| (it.vni, it.mac));
        let endpoints = locals.chain(desired.remote_endpoints.iter().map(|it| (it.vni, it.mac)));
        let identities = identities.into_iter().map(|number| identity(number).into());
        desired.policies.identities = endpoints.zip(identities).collect();
        let audited = audited.map(|number| ((Some(vni(number)), None), PolicyMode::Audit));
        desired.policies.modes.scopes.extend(audited);
        desired
    }
}
