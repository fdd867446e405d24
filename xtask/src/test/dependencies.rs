//! The table of what the tests need besides the agent, such as daemons, packages and
//! the previous release. A run prepares only the rows that its tasks need.

use std::path::PathBuf;

use anyhow::Result;

use super::skipped::SkipReason;
use super::task::Task;
use super::{downloads, images, packages};
use crate::dist::Format;
use crate::workspace::Workspace;
use crate::{
    ansible, bpf, build, deno, docker, etcd, kubernetes, nomad, previous_release, promtool, tools,
    user,
};

/// Paths, each with the environment variable that passes it to tests.
pub type Paths = Vec<(&'static str, PathBuf)>;

struct Dependency {
    /// The tests that need the dependency. An entry is a module, a test's full name, or `*word` for
    /// all modules and binaries whose names contain the word.
    tests: &'static [&'static str],
    /// The modules in which only the long tests need the dependency.
    long_tests: &'static [&'static str],
    /// The prerequisite without which those tests are skipped.
    requires: Option<SkipReason>,
    prepare: fn(&Workspace) -> Result<Paths>,
}

const NONE: Dependency = Dependency {
    tests: &[],
    long_tests: &[],
    requires: None,
    prepare: |_| Ok(Vec::new()),
};

/// The default test that runs the Ansible playbook.
const PLAYBOOK_TEST: &str =
    "plain_ansible::oldest_ansible_creates_a_cluster_and_newest_adds_an_rpm_host";
const HARM_UPGRADE_TEST: &str = "plain_harm::upgrade_ends_the_known_harm_of_the_previous_release";

const DEPENDENCIES: &[Dependency] = &[
    // Without root, the tests report a skip if a tool is missing.
    Dependency {
        tests: &["*overlay-agent"],
        prepare: |it| match user::is_root() {
            true => install(it, tools::SYNTAX_TOOLS),
            false => Ok(Vec::new()),
        },
        ..NONE
    },
    Dependency {
        tests: &["plain_log::bpf_debug_log_shows_drops_and_stays_readable_across_program_reloads"],
        requires: Some(SkipReason::BpfToolchain),
        prepare: |it| Ok(vec![("OVERLAY_LOG_OBJECT", bpf::build_log_object(it)?)]),
        ..NONE
    },
    Dependency {
        tests: &[
            "*_cni",
            "*kubernetes",
            "encrypted_uninstall",
            "plain_child_processes",
            "plain_image",
            "plain_large_ruleset",
            "plain_package",
            "plain_port_ranges",
            "plain_replies",
            "plain_sysctls",
            "plain_harm",
            PLAYBOOK_TEST,
        ],
        long_tests: &["*ansible", "encrypted_harm", "encrypted_loopback"],
        prepare: |it| build::plugin(it, false).map(|()| Vec::new()),
        ..NONE
    },
    Dependency {
        tests: &[
            "docker_driver::followed_swarm::harm::foreign_objects_and_traffic_survive_every_step",
            "docker_driver::swarm_setup::swarm_of_the_previous_release_is_upgraded_host_by_host",
            "encrypted_fallback::peer_of_the_previous_release_follows_when_udp_is_forced",
            "encrypted_releases",
            "encrypted_spreading::sender_of_the_previous_release_uses_all_lanes_and_survives_a_trial",
            "plain_network_change::changes_reach_a_worker_and_a_later_manager_of_the_previous_release",
            "plain_releases",
            "plain_workloads::upgrade_keeps_the_changes_made_while_no_agent_ran",
            "vm_netkit",
            HARM_UPGRADE_TEST,
        ],
        long_tests: &[
            "encrypted_docker_swarm::stack_stays_encrypted_through_an_upgrade_and_the_adoption",
            "encrypted_random",
            "plain_random",
        ],
        requires: Some(SkipReason::PreviousRelease),
        prepare: previous_binary_if_available,
    },
    // Most tests of these modules also work without the previous release.
    Dependency {
        tests: &["encrypted_cluster", "plain_replies"],
        prepare: previous_binary_if_available,
        ..NONE
    },
    Dependency {
        tests: &["*encrypted_underlay"],
        prepare: |it| install(it, tools::UNDERLAY_TOOLS),
        ..NONE
    },
    Dependency {
        long_tests: &["counted_cores", "counted_relay", "encrypted_from_wireguard"],
        prepare: |it| install(it, tools::WIREGUARD_TOOLS),
        ..NONE
    },
    // The standard CNI plugins are unpacked with the Docker daemons.
    Dependency {
        tests: &["*docker", "plain_chained_cni"],
        long_tests: &[
            "encrypted_from_wireguard",
            "encrypted_ansible::routers::two_sites_survive_the_loss_of_a_router_and_a_power_cut",
        ],
        prepare: docker::fetch,
        ..NONE
    },
    Dependency {
        tests: &["plain_package"],
        prepare: |it| Ok(vec![("OVERLAY_DEBIAN", packages::debian_rootfs(it)?)]),
        ..NONE
    },
    Dependency {
        tests: &["*kubernetes"],
        requires: Some(SkipReason::Micromamba),
        prepare: kubernetes::prepare,
        ..NONE
    },
    Dependency {
        tests: &["plain_kubernetes_kubeadm"],
        prepare: |it| Ok(vec![kubernetes::fetch_kubeadm(it)?]),
        ..NONE
    },
    Dependency {
        tests: &["plain_kubernetes_suite", "encrypted_kubernetes_suite"],
        prepare: |it| kubernetes::fetch(it, true),
        ..NONE
    },
    Dependency {
        tests: &["plain_kubernetes_upgrade"],
        long_tests: &["encrypted_kubernetes::previous_release_upgrades_under_encrypted_traffic"],
        requires: Some(SkipReason::PreviousRelease),
        prepare: |it| {
            Ok(vec![kubernetes::prepare_previous(
                it,
                &previous_release::build(it)?,
            )?])
        },
    },
    Dependency {
        tests: &["plain_ansible"],
        prepare: |it| install(it, tools::ANSIBLE_TOOLS),
        ..NONE
    },
    Dependency {
        tests: &["plain_harm", PLAYBOOK_TEST],
        long_tests: &["*ansible", "encrypted_harm", "encrypted_loopback"],
        prepare: |it| {
            Ok(vec![(
                "OVERLAY_ANSIBLE_DEBIAN",
                packages::ansible_rootfs(it)?,
            )])
        },
        ..NONE
    },
    Dependency {
        tests: &["plain_harm", "plain_package", PLAYBOOK_TEST],
        long_tests: &["*ansible", "encrypted_harm", "encrypted_loopback"],
        prepare: packages::pack_current,
        ..NONE
    },
    Dependency {
        tests: &["plain_ansible_upgrade", "plain_package", HARM_UPGRADE_TEST],
        requires: Some(SkipReason::PreviousRelease),
        prepare: |it| {
            Ok(vec![(
                "OVERLAY_PREVIOUS_PACKAGE",
                packages::pack_previous(it, Format::Deb)?,
            )])
        },
        ..NONE
    },
    Dependency {
        tests: &["plain_ansible_rpm"],
        requires: Some(SkipReason::PreviousRelease),
        prepare: |it| {
            Ok(vec![(
                "OVERLAY_PREVIOUS_RPM",
                packages::pack_previous(it, Format::Rpm)?,
            )])
        },
        ..NONE
    },
    Dependency {
        tests: &[PLAYBOOK_TEST],
        long_tests: &["plain_ansible", "plain_ansible_rpm"],
        requires: Some(SkipReason::Micromamba),
        prepare: |it| Ok(vec![("OVERLAY_NEWEST_ANSIBLE", ansible::fetch_newest(it)?)]),
    },
    Dependency {
        tests: &["plain_image"],
        prepare: |it| Ok(vec![images::prepare_native(it)?]),
        ..NONE
    },
    Dependency {
        tests: &["arm64_image"],
        prepare: images::prepare_arm64,
        ..NONE
    },
    Dependency {
        tests: &["plain_nftables"],
        prepare: |it| Ok(vec![("OVERLAY_NEWER_NFT", downloads::newer_nft(it)?)]),
        ..NONE
    },
    Dependency {
        tests: &["plain_metrics"],
        prepare: |it| Ok(vec![(promtool::PATH_ENV, promtool::fetch(it)?)]),
        ..NONE
    },
    Dependency {
        tests: &[
            "*etcd",
            "plain_autolock",
            "plain_releases",
            "plain_stored_state",
        ],
        long_tests: &["encrypted_random", "plain_random"],
        prepare: etcd::fetch,
        ..NONE
    },
    Dependency {
        tests: &["docker_nomad_cni"],
        requires: Some(SkipReason::Micromamba),
        prepare: |it| Ok(vec![(nomad::PATH_ENV, nomad::fetch(it)?)]),
        ..NONE
    },
    Dependency {
        tests: &["plain_web"],
        prepare: |it| install(it, tools::BROWSER_TOOLS),
        ..NONE
    },
    Dependency {
        tests: &["plain_web::web_ui_scripts_pass_format_lint_and_type_checks"],
        requires: Some(SkipReason::Micromamba),
        prepare: |it| Ok(vec![(deno::PATH_ENV, deno::fetch(it)?)]),
        ..NONE
    },
];

fn install(workspace: &Workspace, tools: &[tools::Tool]) -> Result<Paths> {
    tools::ensure(workspace, tools).map(|()| Vec::new())
}

fn previous_binary_if_available(workspace: &Workspace) -> Result<Paths> {
    Ok(match previous_release::is_available(workspace) {
        true => vec![("OVERLAY_PREVIOUS_BIN", previous_release::build(workspace)?)],
        false => Vec::new(),
    })
}

impl Dependency {
    /// If `test` needs the dependency, returns the name that the table covers: the test or its
    /// module.
    fn user<'a>(&self, test: &'a str, is_long: bool) -> Option<&'a str> {
        let module = test.split("::").next()?;
        let mut entries = self
            .tests
            .iter()
            .chain(self.long_tests.iter().filter(|_| is_long));
        entries.find_map(|entry| match entry.strip_prefix('*') {
            Some(word) => module.contains(word).then_some(module),
            None => [module, test].into_iter().find(|name| name == entry),
        })
    }
}

/// Whether this machine has the prerequisites that a test run does not install.
#[derive(Debug, Clone, Copy)]
pub struct Prerequisites {
    pub bpf_toolchain: bool,
    pub micromamba: bool,
    pub previous_release: bool,
}

/// Returns why the end-to-end test `test` cannot run, with the name to list in the summary.
pub fn missing(test: &str, is_long: bool, has: Prerequisites) -> Option<(SkipReason, &str)> {
    DEPENDENCIES.iter().find_map(|it| match it.requires? {
        SkipReason::BpfToolchain if has.bpf_toolchain => None,
        SkipReason::Micromamba if has.micromamba => None,
        SkipReason::PreviousRelease if has.previous_release => None,
        reason => Some((reason, it.user(test, is_long)?)),
    })
}

/// Builds or downloads the dependencies of `tasks`.
pub fn prepare(workspace: &Workspace, tasks: &[Task]) -> Result<Paths> {
    let name = |task: &Task| match task.binary.prefix {
        Some(_) => task.name(),
        None => task.binary.name.clone(),
    };
    let mut paths = Paths::new();
    for dependency in DEPENDENCIES {
        if tasks
            .iter()
            .any(|it| dependency.user(&name(it), it.is_long).is_some())
        {
            paths.extend((dependency.prepare)(workspace)?);
        }
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::super::targets::testing::assert_exists;
    use super::*;

    #[test]
    fn dependency_table_names_existing_tests() {
        let entries = DEPENDENCIES
            .iter()
            .flat_map(|it| [it.tests, it.long_tests].concat());
        entries
            .filter(|it| !it.starts_with('*'))
            .for_each(assert_exists);
    }

    #[test]
    fn missing_prerequisite_skips_only_the_tests_that_need_it() {
        let has = Prerequisites {
            bpf_toolchain: true,
            micromamba: false,
            previous_release: true,
        };
        let skipped = Some((SkipReason::Micromamba, "plain_kubernetes_chart"));
        assert_eq!(missing("plain_kubernetes_chart::a", false, has), skipped);
        assert_eq!(missing("plain_web::kubernetes", false, has), None);
        assert_eq!(missing("plain_releases::a", false, has), None);
    }
}
