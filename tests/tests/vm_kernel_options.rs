//! Takes the kernel's options away. `overlay doctor` must name each option. The overlay must either
//! work, or name the option in `overlay status` and in the error of any command that fails. These
//! tests need Debian's kernels, which have the options as modules. `vm_modules` covers VXLAN,
//! encryption and flowtables.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    lab::{NodeSpec, Spec, command},
};

use super::vm_modules::{require_vm, unload_when_released};

/// Maximum time for a failure to appear in the status. The agent updates it every second.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// A guard that makes modules look as if the kernel had been built without them.
struct HiddenModules {
    mount_points: Vec<PathBuf>,
}

impl HiddenModules {
    /// Returns `None` if this kernel lacks one of the modules.
    fn new(modules: &[&str]) -> Result<Option<Self>> {
        const SHORTER_LIST: &str = "/run/overlay-test-modules.dep";
        require_vm()?;
        let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let directory = PathBuf::from("/lib/modules").join(release.trim());
        let list = fs::read_to_string(directory.join("modules.dep"))?;
        let is_hidden = |text: &str| modules.iter().any(|it| text.contains(&format!("/{it}.ko")));
        let files = list.lines().filter_map(|line| line.split(':').next());
        let files: Vec<_> = files.filter(|file| is_hidden(file)).collect();
        if files.len() < modules.len() {
            return Ok(None);
        }
        let others = list.lines().filter(|line| !is_hidden(line));
        fs::write(SHORTER_LIST, others.collect::<Vec<_>>().join("\n"))?;
        let mut hidden = Self {
            mount_points: Vec::new(),
        };
        let mounts = files.into_iter().map(|file| ("/dev/null", file));
        for (source, target) in mounts.chain([(SHORTER_LIST, "modules.dep")]) {
            let target = directory.join(target);
            command::run_args("mount", &format!("--bind {source} {}", target.display()))?;
            hidden.mount_points.push(target);
        }
        for module in modules {
            unload_when_released(module)?;
        }
        Ok(Some(hidden))
    }
}

impl Drop for HiddenModules {
    fn drop(&mut self) {
        for path in &self.mount_points {
            let _ignored = command::run_args("umount", &format!("--lazy {}", path.display()));
        }
    }
}

fn one_node() -> Result<Cluster> {
    let node = NodeSpec::new().container("a", &[]).container("b", &[]);
    Cluster::new(Spec::new().node(node))
}

fn connect_two_containers(cluster: &mut Cluster) -> Result<()> {
    cluster.form(1, &[])?;
    let options = ["--opt=encrypted", "--opt=egress", "--subnet=10.8.0.0/24"];
    cluster.create_network("blue", &options)?;
    cluster.attach("a", "blue", &[])?;
    cluster.attach("b", "blue", &[]).map(drop)
}

/// Checks that `doctor` names the missing `module` and its `option`, and that the status and the
/// error of a failed command contain `text`.
pub(super) fn check_reported_without(module: &str, option: &str, text: &str) -> Result<()> {
    let Some(_hidden) = HiddenModules::new(&[module])? else {
        // Newer kernels have this expression in `nf_tables`.
        ensure!(module == "nft_objref", "this kernel has no such module");
        return Ok(());
    };
    let mut cluster = one_node()?;
    let connected = connect_two_containers(&mut cluster);
    let outcome = match &connected {
        Ok(()) => "every command succeeded".to_owned(),
        Err(error) => format!("a command failed: {error:#}"),
    };
    println!("without {module}, {outcome}");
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
    ensure!(connected.is_ok() || outcome.contains(text), "{outcome}");
    cluster.wait_for_status_text(1, text, REPORT_TIMEOUT)
}

/// Checks each pair of a module and its option, and reports all failures together.
fn check_each_reported(cases: &[(&str, &str)]) -> Result<()> {
    let mut failures = Vec::new();
    for &(module, option) in cases {
        if let Err(error) = check_reported_without(module, option, module) {
            failures.push(format!("without {module}: {error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

#[test]
#[ignore = "starts an agent in QEMU for each module: run with --long"]
fn missing_nftables_modules_are_named() -> Result<()> {
    check_each_reported(&[
        ("nft_fib_inet", "CONFIG_NFT_FIB_INET"),
        ("nft_masq", "CONFIG_NFT_MASQ"),
        ("nft_chain_nat", "CONFIG_NFT_NAT"),
        ("nft_ct", "CONFIG_NFT_CT"),
        ("nft_objref", "CONFIG_NFT_OBJREF"),
    ])
}

#[test]
#[ignore = "starts an agent in QEMU for each module: run with --long"]
fn missing_data_path_modules_are_named() -> Result<()> {
    check_each_reported(&[
        ("sch_ingress", "CONFIG_NET_SCH_INGRESS"),
        ("cls_bpf", "CONFIG_NET_CLS_BPF"),
        ("xfrm_user", "CONFIG_XFRM_USER"),
    ])
}

#[test]
#[ignore = "starts an agent in QEMU: run with --long"]
fn containers_connect_without_the_modules_of_other_features() -> Result<()> {
    let cases = [
        ("nft_nat", "CONFIG_NFT_NAT"),
        ("nft_compat", "CONFIG_NFT_COMPAT"),
        ("nf_conntrack_netlink", "CONFIG_NF_CT_NETLINK"),
        ("tcp_diag", "CONFIG_INET_DIAG"),
        ("udp_diag", "CONFIG_INET_UDP_DIAG"),
        ("macvlan", "CONFIG_MACVLAN"),
    ];
    let hidden = HiddenModules::new(&cases.map(|(module, _)| module))?;
    let _hidden = hidden.context("this kernel lacks one of the modules")?;
    let mut cluster = one_node()?;
    connect_two_containers(&mut cluster)?;
    cluster.wait_for_ping("a", "b", "blue")?;
    let doctor = cluster.overlay_allowing_problems(1, &["doctor"])?;
    let is_named =
        |(module, option): &(&str, &str)| doctor.contains(*module) && doctor.contains(*option);
    let unnamed: Vec<_> = cases.iter().filter(|case| !is_named(case)).collect();
    ensure!(unnamed.is_empty(), "{unnamed:?} are not in {doctor}");
    Ok(())
}
