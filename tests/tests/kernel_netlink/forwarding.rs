//! Tests changing and restoring the global IPv6 forwarding sysctl, which overwrites the setting of
//! every device.

use std::{collections::BTreeMap, path::PathBuf};

use overlay_dataplane::{
    desired::{DataPlane, DataPlaneSettings, LocalNode},
    objects::Change,
    reconcile::Kernel as _,
    step::Step,
};
use overlay_ebpf::abi::PeerIndex;
use overlay_kernel::{host::Host, sysctl};
use overlay_storage::Directories;

use super::namespace::{command, in_new_netns};

const GLOBAL_FORWARDING: &str = "net/ipv6/conf/all/forwarding";

/// A temporary state directory, removed on drop.
pub struct StateDir(PathBuf);

impl StateDir {
    pub fn new(test: &str) -> Self {
        let name = format!("ovl-{test}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        for name in ["state", "run"] {
            std::fs::create_dir_all(path.join(name)).unwrap();
        }
        Self(path)
    }

    pub fn directories(&self) -> Directories {
        Directories {
            pins: self.0.join("pins"),
            state: self.0.join("state"),
            run: self.0.join("run"),
        }
    }

    pub fn host(&self) -> Host {
        Host::open(self.directories(), &DataPlaneSettings::default(), &[]).unwrap()
    }
}

impl Drop for StateDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn forwarding_sysctls() -> BTreeMap<String, String> {
    let mut values = sysctl::overwritten_by(GLOBAL_FORWARDING).unwrap();
    values.insert(
        GLOBAL_FORWARDING.into(),
        sysctl::read(GLOBAL_FORWARDING).unwrap().unwrap(),
    );
    values
}

fn create_device(name: &str, forwarding: &str) {
    command(&format!("ip link add {name} type bridge"));
    command(&format!("ip link set {name} up"));
    sysctl::write(&format!("net/ipv6/conf/{name}/forwarding"), forwarding).unwrap();
}

#[test]
fn per_device_forwarding_is_restored_with_the_global_sysctl() {
    in_new_netns(|| async {
        let state = StateDir::new("forwarding");
        sysctl::write(GLOBAL_FORWARDING, "0").unwrap();
        sysctl::write("net/ipv6/conf/default/forwarding", "1").unwrap();
        create_device("router0", "1");
        create_device("host0", "0");
        create_device("gone0", "1");
        let mut before = forwarding_sysctls();
        assert_eq!(before["net/ipv6/conf/router0/forwarding"], "1");

        let mut host = state.host();
        let set = Step::Sysctl(Change::Set(GLOBAL_FORWARDING.into(), "1".into()));
        host.execute(&set).await.unwrap();
        assert!(forwarding_sysctls().values().all(|value| value == "1"));
        // Repairing an external change must not overwrite the saved original values.
        sysctl::write(GLOBAL_FORWARDING, "0").unwrap();
        host.execute(&set).await.unwrap();
        assert!(forwarding_sysctls().values().all(|value| value == "1"));
        // `observe` must report only the global sysctl. If it reported a per-device sysctl too, the
        // next apply would restore that sysctl's original value.
        let observed = host.observe().await.unwrap();
        assert_eq!(
            observed.sysctls,
            [(GLOBAL_FORWARDING.into(), "1".into())].into()
        );

        command("ip link del gone0");
        before.remove("net/ipv6/conf/gone0/forwarding");
        // Restore the sysctl through a new `Host`, as a separate `clear` process would.
        let mut host = state.host();
        host.execute(&Step::Sysctl(Change::Remove(GLOBAL_FORWARDING.into())))
            .await
            .unwrap();
        assert_eq!(forwarding_sysctls(), before);
        assert!(host.observe().await.unwrap().sysctls.is_empty());
    });
}

#[test]
fn accept_ra_is_not_forced_on_devices_that_already_forwarded() {
    in_new_netns(|| async {
        let state = StateDir::new("accept-ra");
        sysctl::write(GLOBAL_FORWARDING, "0").unwrap();
        for (name, forwarding, accept_ra) in [
            ("host0", "0", "1"),
            ("deaf0", "0", "0"),
            ("router0", "1", "1"),
            ("asked0", "1", "2"),
        ] {
            create_device(name, forwarding);
            sysctl::write(&format!("net/ipv6/conf/{name}/accept_ra"), accept_ra).unwrap();
        }
        let desired = DataPlane {
            node: LocalNode {
                index: PeerIndex::new(1).unwrap(),
                name: "node1".into(),
                vteps: Vec::new(),
                udp_port: None,
            },
            settings: DataPlaneSettings::default(),
            networks: BTreeMap::new(),
            peers: Default::default(),
            local_endpoints: Vec::new(),
            remote_endpoints: Default::default(),
            probes: BTreeMap::new(),
            path_mtus: BTreeMap::new(),
            spans_sites: false,
            relay_links: Default::default(),
            policies: Default::default(),
            routing: Default::default(),
        };
        let accepting = ["asked0".to_owned(), "host0".to_owned()].into();
        let mut host = state.host();
        assert_eq!(
            host.underlay_state(&desired).await.unwrap().accept_ra,
            accepting
        );
        host.execute(&Step::Sysctl(Change::Set(
            GLOBAL_FORWARDING.into(),
            "1".into(),
        )))
        .await
        .unwrap();
        assert_eq!(
            host.underlay_state(&desired).await.unwrap().accept_ra,
            accepting
        );
    });
}
