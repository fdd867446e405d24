//! Tests the less common settings of Swarm networks and services.

use std::{collections::BTreeSet, net::IpAddr, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use ipnet::IpNet;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{command, eventually},
};
use serde_json::{Value, json};

use super::{SERVER, docker, get, with_swarm};
use crate::{
    plain_managers::network_names,
    plain_policies::fixture::{apply, manifest},
};

const CREATE: &str = "service create -d --no-resolve-image --stop-signal=KILL --network=blue";

/// Waits until node 1 has the overlay service `name` in the network `blue`.
fn wait_for_service(cluster: &Cluster, name: &str) -> Result<Value> {
    eventually(SETTLE_TIMEOUT, || {
        let found = cluster.json(1, &["service", "inspect", "--network=blue", name])?;
        Ok(found[0].clone())
    })
}

fn address_of(cluster: &Cluster, name: &str) -> Result<IpAddr> {
    let service = wait_for_service(cluster, name)?;
    Ok(service["addresses"][0]
        .as_str()
        .context("no address")?
        .parse()?)
}

#[test]
fn declared_service_gives_up_its_address_to_a_virtual_ip() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let create = "network create -d ovl:latest --subnet=10.0.9.0/29 --opt=service=web blue";
        docker(hosts, 2, create, &[])?;
        let declared = address_of(cluster, "web")?;
        // The swarm assigns its addresses in turn.
        let template = json!({"ContainerSpec": {"Image": "box"}, "Networks": [{"Target": "blue"}]});
        let api = json!({"Name": "api", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 0}}});
        for attempt in 1.. {
            hosts.api(2, "POST", "/services/create", Some(&api))?;
            if address_of(cluster, "api")? == declared {
                break;
            }
            ensure!(attempt < 8, "the swarm has not assigned {declared}");
            hosts.api(2, "DELETE", "/services/api", None)?;
            eventually(SETTLE_TIMEOUT, || {
                ensure!(!cluster.overlay(1, &["service", "ls"])?.contains("api"));
                Ok(())
            })?;
        }
        ensure!(address_of(cluster, "web")? != declared);
        Ok(())
    })
}

#[test]
fn cluster_assigns_addresses_outside_the_range_of_the_swarm() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let range: IpNet = "10.0.9.128/25".parse()?;
        let create = "network create -d ovl:latest --subnet=10.0.9.0/24 --opt=service=own blue";
        docker(hosts, 2, create, &[&format!("--ip-range={range}")])?;
        docker(
            hosts,
            2,
            CREATE,
            &["--name=web", "-p=8000:80", "box", "sh", "-c", SERVER],
        )?;
        ensure!(!range.contains(&address_of(cluster, "own")?));
        ensure!(range.contains(&address_of(cluster, "web")?));
        eventually(SETTLE_TIMEOUT, || get(cluster, (1, 2), "/")).map(drop)
    })
}

#[test]
fn prune_and_swarm_updates_keep_the_operators_settings() -> Result<()> {
    with_swarm(|cluster, hosts| {
        docker(hosts, 2, "network create -d ovl:latest blue", &[])?;
        docker(hosts, 2, CREATE, &["--name=web", "--replicas=0", "box"])?;
        wait_for_service(cluster, "web")?;
        cluster.overlay(1, &["service", "update", "web", "--affinity=client"])?;
        let update = "service update -d --no-resolve-image --publish-add=8000:80 web";
        docker(hosts, 2, update, &["--publish-add=8001:80/sctp"])?;
        eventually(SETTLE_TIMEOUT, || {
            let service = wait_for_service(cluster, "web")?;
            let is_kept = service["affinity"] == "client";
            ensure!(
                is_kept && service["published"] == json!(["8000:80/tcp"]),
                "{service}"
            );
            Ok(())
        })?;
        // The prune would remove the fixture's network without this label.
        docker(
            hosts,
            2,
            "network create -d ovl:latest --label=idle=yes idle",
            &[],
        )?;
        cluster.wait_for_network(1, "idle")?;
        cluster.create_network("spare", &["--label=idle=yes"])?;
        cluster.overlay(1, &["network", "prune", "--yes", "--filter=label=idle=yes"])?;
        let left = network_names(cluster, 1)?;
        ensure!(left.iter().eq(["blue", "idle", "payroll"]), "{left:?}");
        Ok(())
    })
}

#[test]
fn ingress_policy_closes_published_sctp_ports() -> Result<()> {
    with_swarm(|cluster, hosts| {
        docker(hosts, 2, "network create -d ovl:latest blue", &[])?;
        // The TCP port attaches the task to the ingress network, even on a kernel without SCTP.
        let node = docker(hosts, 1, "info --format={{.Swarm.NodeID}}", &[])?;
        let options = format!("--name=web --constraint=node.id=={node} -p 8000:80 box sleep 900");
        docker(hosts, 2, &format!("{CREATE} {options}"), &[])?;
        let task = hosts.wait_for_task(1, "web")?;
        let pid = hosts.inspect(1, &task)?["State"]["Pid"].to_string();
        let wait_for_rules = |expected: usize| {
            eventually(SETTLE_TIMEOUT, || {
                let mut nsenter = hosts.command(1, "nsenter")?;
                let list = "list table ip overlay_ingress";
                nsenter.args(["--net", "--target", &pid, "nft", list]);
                let rules = command::capture(&mut nsenter, SETTLE_TIMEOUT)?;
                ensure!(rules.matches("drop").count() == expected, "{rules}");
                Ok(())
            })
        };
        wait_for_rules(2)?;
        let deny = manifest("deny", " {podSelector: {}, policyTypes: [Ingress]}");
        apply(cluster, 1, &deny, &[])?;
        wait_for_rules(3)?;
        let idle = "--name=signal --replicas=0 -p 8001:80/sctp box";
        docker(hosts, 2, &format!("{CREATE} {idle}"), &[])?;
        cluster.wait_for_problem_text(1, "closed 8001/sctp of Swarm service signal")?;
        cluster.overlay(1, &["policy", "rm", "deny"])?;
        wait_for_rules(2)
    })
}

/// Docker's DNS server keeps the alias of an updated service (moby/moby#43528).
#[test]
fn alias_follows_an_update_to_another_service() -> Result<()> {
    with_swarm(|_, hosts| {
        let server = json!(["sh", "-c", SERVER.replace('$', "$$")]);
        let file = |[blue, green]: [&str; 2]| {
            format!(
                r#"
                x-task: &task {{ image: box, stop_signal: KILL, command: {server} }}
                services:
                  blue: {{ <<: *task, hostname: blue, networks: {{ default: {{ aliases: [{blue}] }} }},
                          deploy: {{ update_config: {{ order: start-first, monitor: 1s }} }} }}
                  green: {{ <<: *task, hostname: green, networks: {{ default: {{ aliases: [{green}] }} }},
                           deploy: {{ update_config: {{ order: start-first, monitor: 1s }} }} }}
                networks:
                  default: {{ driver: "ovl:latest", attachable: true }}"#
            )
        };
        hosts.deploy(2, "paint", &file(["live", ""]))?;
        let options = ["--network=paint_default", "--stop-signal=KILL"];
        super::run_container(hosts, 2, "client", &options)?;
        let wait_for_page = |expected: &str| {
            eventually(SETTLE_TIMEOUT, || {
                let pages = super::fetch_repeatedly(hosts, 2, "client", "live")?;
                ensure!(pages.lines().all(|it| it == expected), "{pages}");
                Ok(())
            })
        };
        wait_for_page("blue")?;
        hosts.deploy(2, "paint", &file(["", "live"]))?;
        wait_for_page("green")?;
        docker(hosts, 2, "rm -f client", &[]).map(drop)
    })
}

#[test]
fn task_with_ipv6_and_a_host_port_runs_without_egress() -> Result<()> {
    with_swarm(|cluster, hosts| {
        docker(
            hosts,
            2,
            "network create -d ovl:latest --ipv6 -o egress=false blue",
            &[],
        )?;
        // Docker 20.10 on node 1 has no default pool for IPv6.
        let service = "--name=web --constraint=node.hostname==node-2 \
                       --publish=mode=host,published=8000,target=80 box sh -c";
        docker(hosts, 2, &format!("{CREATE} {service}"), &[SERVER])?;
        let task = hosts.wait_for_task(2, "web")?;
        eventually(SETTLE_TIMEOUT, || get(cluster, (1, 2), "/"))?;
        eventually(SETTLE_TIMEOUT, || {
            hosts.exec(2, &task, &["wget", "-qO-", "web"])
        })?;
        ensure!(
            get(cluster, (2, 1), "/").is_err(),
            "node 1 has the port too"
        );
        Ok(())
    })
}

#[test]
fn swarm_skips_the_subnet_of_a_managers_route() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let (manager, route) = (cluster.lab.node(1)?, "10.0.2.0/23");
        manager.netns.ip(&format!("route add blackhole {route}"))?;
        eventually(SETTLE_TIMEOUT, || {
            hosts.api(2, "GET", "/networks/ovl-reserved-10-0-2-0-23", None)
        })?;
        docker(hosts, 2, "network create -d ovl:latest blue", &[])?;
        cluster.wait_for_network(1, "blue")?;
        manager
            .netns
            .ip(&format!("route delete blackhole {route}"))?;
        eventually(SETTLE_TIMEOUT, || {
            let listed = docker(hosts, 2, "network ls", &[])?;
            ensure!(!listed.contains("10-0-2-0"), "{listed}");
            Ok(())
        })
    })
}

#[test]
fn tasks_of_a_drained_node_are_drained() -> Result<()> {
    with_swarm(|cluster, hosts| {
        docker(hosts, 2, "network create -d ovl:latest blue", &[])?;
        // The server ignores SIGTERM, so it keeps running until the test kills it.
        let create = "service create -d --no-resolve-image --name=web --network=blue -p=8000:80 \
                      --mode=global --stop-grace-period=5m";
        docker(hosts, 2, create, &["box", "sh", "-c", SERVER])?;
        let count_pages = || -> Result<usize> {
            let pages = (0..20).map(|_| get(cluster, (1, 2), "/"));
            Ok(pages.collect::<Result<BTreeSet<_>>>()?.len())
        };
        eventually(SETTLE_TIMEOUT, || {
            ensure!(count_pages()? == 2);
            Ok(())
        })?;
        let tasks = [
            hosts.wait_for_task(1, "web")?,
            hosts.wait_for_task(2, "web")?,
        ];
        // Outlast the period in which the agent polls the tasks of a new service.
        thread::sleep(Duration::from_secs(5));
        docker(hosts, 2, "node update --availability=drain node-1", &[])?;
        eventually(SETTLE_TIMEOUT, || {
            ensure!(count_pages()? == 1);
            Ok(())
        })?;
        let shown = cluster.overlay(1, &["service", "inspect", "--format=table", "web"])?;
        ensure!(shown.contains("drained"), "{shown}");
        docker(hosts, 2, "service rm web", &[])?;
        for (node, task) in (1..).zip(&tasks) {
            // Docker may have removed the task already. `with_swarm` checks that it is gone.
            let _stopped = docker(hosts, node, "kill", &[task]);
        }
        docker(hosts, 2, "node update --availability=active node-1", &[]).map(drop)
    })
}

#[test]
fn stack_file_uses_dockers_mtu_option_short_names_and_reverse_names() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let server = json!(["sh", "-c", SERVER.replace('$', "$$")]);
        let file = format!(
            r#"
            services:
              web: {{ image: box, stop_signal: KILL, command: {server},
                     deploy: {{ mode: global, endpoint_mode: dnsrr }} }}
            networks:
              default:
                driver: "ovl:latest"
                ipam: {{ config: [{{ subnet: 10.0.9.0/24 }}] }}
                driver_opts: {{ com.docker.network.driver.mtu: 1500, publish: "web:8000:80" }}"#
        );
        hosts.deploy(2, "shop", &file)?;
        let remote = hosts.wait_for_task(1, "shop_web")?;
        let task = hosts.wait_for_task(2, "shop_web")?;
        eventually(SETTLE_TIMEOUT, || get(cluster, (1, 2), "/"))?;
        let links = hosts.exec(2, &task, &["ip", "link"])?;
        ensure!(links.contains("mtu 1450"), "{links}");

        let address = super::super::container_ip(hosts, 1, &remote, "shop_default")?;
        let name = hosts.inspect(1, &remote)?["Name"].to_string();
        let name = format!("{}.shop_default", name.trim_matches(['"', '/']));
        eventually(SETTLE_TIMEOUT, || {
            let found = hosts.exec(2, &task, &["nslookup", &address])?;
            ensure!(found.contains(&name), "{found}");
            Ok(())
        })
    })
}

#[test]
fn status_lists_the_networks_of_dockers_driver_and_succeeds() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let create = "network create -d overlay old \
                      -o com.docker.network.driver.overlay.vxlanid_list=9999";
        docker(hosts, 2, create, &[])?;
        cluster.wait_for_problem_text(1, "own overlay driver: old (unencrypted)\"")?;
        eventually(SETTLE_TIMEOUT, || cluster.overlay(1, &["status"]))?;
        docker(hosts, 2, "network rm old", &[]).map(drop)
    })
}
