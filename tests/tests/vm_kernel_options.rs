//! Takes the kernel's options away, one at a time. `overlay doctor` must name each option, and the
//! overlay must either work or name it too. These tests need Debian's kernels, which have the options
//! as modules. `vm_modules` covers encryption and flowtables.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{NodeSpec, Spec, command, eventually},
};

use super::vm_modules::{require_vm, unload_when_released};

/// A guard that makes a module look as if the kernel had been built without it.
struct HiddenModule {
    mount_points: Vec<PathBuf>,
}

impl HiddenModule {
    /// Returns `None` if this kernel has no such module.
    fn new(module: &str) -> Result<Option<Self>> {
        const SHORTER_LIST: &str = "/run/overlay-test-modules.dep";
        require_vm()?;
        let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let directory = PathBuf::from("/lib/modules").join(release.trim());
        let list = fs::read_to_string(directory.join("modules.dep"))?;
        let file_name = format!("/{module}.ko");
        let mut files = list.lines().filter_map(|line| line.split(':').next());
        let Some(file) = files.find(|file| file.contains(&file_name)) else {
            return Ok(None);
        };
        let others = list.lines().filter(|line| !line.contains(&file_name));
        fs::write(SHORTER_LIST, others.collect::<Vec<_>>().join("\n"))?;
        let mut hidden = Self {
            mount_points: Vec::new(),
        };
        for (source, target) in [("/dev/null", file), (SHORTER_LIST, "modules.dep")] {
            let target = directory.join(target);
            command::run_args("mount", &format!("--bind {source} {}", target.display()))?;
            hidden.mount_points.push(target);
        }
        unload_when_released(module)?;
        Ok(Some(hidden))
    }
}

impl Drop for HiddenModule {
    fn drop(&mut self) {
        for path in &self.mount_points {
            let _ignored = command::run_args("umount", &format!("--lazy {}", path.display()));
        }
    }
}

/// The effect of a missing module on an encrypted network with egress.
#[derive(Clone, Copy)]
enum Effect {
    Works,
    /// A command's error or `overlay status` contains this text.
    Reports(&'static str),
}

fn connect_two_containers(cluster: &mut Cluster) -> Result<()> {
    cluster.form(1, &[])?;
    let options = ["--opt=encrypted", "--opt=egress", "--subnet=10.8.0.0/24"];
    cluster.create_network("blue", &options)?;
    cluster.attach("a", "blue", &[])?;
    cluster.attach("b", "blue", &[]).map(drop)
}

fn check_without(module: &str, option: &str, effect: Effect) -> Result<()> {
    let Some(_hidden) = HiddenModule::new(module)? else {
        // Newer kernels have this expression in `nf_tables`.
        ensure!(module == "nft_objref", "this kernel has no such module");
        return Ok(());
    };
    let node = NodeSpec::new().container("a", &[]).container("b", &[]);
    let mut cluster = Cluster::new(Spec::new().node(node))?;
    let connected = connect_two_containers(&mut cluster);
    let doctor = cluster.overlay_allowing_problems(1, &["doctor"])?;
    let is_clsact = matches!(module, "sch_ingress" | "cls_bpf");
    if is_clsact && doctor.contains("attached as pinned links") {
        ensure!(!doctor.contains(option), "TCX needs no {option}: {doctor}");
        connected?;
        return cluster.wait_for_ping("a", "b", "blue");
    }
    ensure!(
        doctor.contains(option) && doctor.contains(module),
        "{doctor}"
    );
    let Effect::Reports(text) = effect else {
        connected?;
        return cluster.wait_for_ping("a", "b", "blue");
    };
    if connected.is_err_and(|error| format!("{error:#}").contains(text)) {
        return Ok(());
    }
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.overlay_allowing_problems(1, &["status"])?;
        ensure!(status.contains(text), "{status}");
        Ok(())
    })
}

fn check_each(cases: &[(&str, &str, Effect)]) -> Result<()> {
    for &(module, option, effect) in cases {
        check_without(module, option, effect).with_context(|| format!("without {module}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "starts an agent in QEMU for each module: run with --long"]
fn missing_nftables_modules_are_named() -> Result<()> {
    let cases = [
        ("nft_fib_inet", "CONFIG_NFT_FIB_INET"),
        ("nft_masq", "CONFIG_NFT_MASQ"),
        ("nft_chain_nat", "CONFIG_NFT_NAT"),
        ("nft_ct", "CONFIG_NFT_CT"),
        ("nft_objref", "CONFIG_NFT_OBJREF"),
    ];
    check_each(&cases.map(|(module, option)| (module, option, Effect::Reports(module))))
}

#[test]
#[ignore = "starts an agent in QEMU for each module: run with --long"]
fn missing_data_path_modules_are_named() -> Result<()> {
    let (clsact, xfrm) = ("CONFIG_NET_CLS_BPF", "CONFIG_XFRM_USER");
    check_each(&[
        ("vxlan", "CONFIG_VXLAN", Effect::Reports("of type vxlan")),
        ("sch_ingress", clsact, Effect::Reports("sch_ingress")),
        ("cls_bpf", clsact, Effect::Reports("cls_bpf")),
        ("xfrm_user", xfrm, Effect::Reports(xfrm)),
    ])
}

#[test]
#[ignore = "starts an agent in QEMU for each module: run with --long"]
fn containers_connect_without_the_modules_of_other_features() -> Result<()> {
    let cases = [
        ("nft_nat", "CONFIG_NFT_NAT"),
        ("nft_compat", "CONFIG_NFT_COMPAT"),
        ("nf_conntrack_netlink", "CONFIG_NF_CT_NETLINK"),
        ("tcp_diag", "CONFIG_INET_DIAG"),
        ("udp_diag", "CONFIG_INET_UDP_DIAG"),
        ("macvlan", "CONFIG_MACVLAN"),
    ];
    check_each(&cases.map(|(module, option)| (module, option, Effect::Works)))
}
