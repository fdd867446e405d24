//! Tests Docker Swarm services and stacks in which only the network driver is changed.
//!
//! Both hosts manage the swarm. Its first leader is node 2, which is a worker of the cluster.

mod allocations;
mod closed_ingress;
mod settings;
mod without_managers;

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    net::{SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    SharedFixture,
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::DockerHosts,
    lab::{command, eventually},
};

use super::{fetch_repeatedly, ping, run_container, two_hosts, wait_for_ping};
use crate::{plain_diagnostics::trace::check_trace, plain_managers::network_names};

/// A web server whose page has the variable `V` and the host name. `/cgi-bin/client` returns the
/// client's address.
pub const SERVER: &str = r#"mkdir -p /w/cgi-bin; echo $V $(hostname) >/w/index.html; printf '#!/bin/sh\necho; echo $REMOTE_ADDR' >/w/cgi-bin/client; chmod +x /w/cgi-bin/client; exec httpd -f -h /w"#;

/// The hosts come first, because they must be dropped before the cluster.
static SWARM: SharedFixture<(DockerHosts, Cluster)> = SharedFixture::new(|| {
    let (cluster, hosts) = two_hosts()?;
    // This network has the first subnet that a swarm would give to a stack.
    cluster.create_network("payroll", &["--subnet=10.0.1.0/24", "--opt=service=db"])?;
    for node in [1, 2, 2] {
        hosts.enable_swarm(&cluster, node)?;
    }
    hosts.form_swarm(&cluster, &[2, 1])?;
    wait_for_reservation(&hosts)?;
    Ok((hosts, cluster))
});

fn wait_for_reservation(hosts: &DockerHosts) -> Result<()> {
    let inspect = || hosts.api(2, "GET", "/networks/ovl-reserved-10-0-1-0-24", None);
    eventually(SETTLE_TIMEOUT, inspect).map(drop)
}

/// Runs `test` in the shared swarm. Then removes the test's objects from Docker, and checks that
/// the cluster follows.
fn with_swarm(test: impl FnOnce(&mut Cluster, &mut DockerHosts) -> Result<()>) -> Result<()> {
    SWARM.with(|(hosts, cluster)| {
        test(cluster, hosts).with_context(|| cluster.diagnostics())?;
        eventually(SETTLE_TIMEOUT, || {
            hosts.remove_swarm_objects(2, "ovl:latest")?;
            let left = (
                network_names(cluster, 1)?,
                cluster.json(1, &["service", "ls"])?,
            );
            ensure!(
                left.0.iter().eq(["payroll"]) && left.1[0]["name"] == "db",
                "{left:?}"
            );
            (1..=2).try_for_each(|node| cluster.check_healthy(node))
        })
        .with_context(|| cluster.diagnostics())
    })
}

/// Runs a `docker` command whose arguments contain no spaces, followed by `rest`.
pub fn docker(hosts: &DockerHosts, node: u32, line: &str, rest: &[&str]) -> Result<String> {
    let words = line.split_whitespace().chain(rest.iter().copied());
    hosts.docker(node, &Vec::from_iter(words))
}

/// Returns the body that host `from` gets from port 8000 of host `to`.
pub fn get(cluster: &Cluster, (from, to): (u32, u32), path: &str) -> Result<String> {
    let to = SocketAddr::new(cluster.address(to)?, 8000);
    let response = cluster.lab.node(from)?.netns.enter(|| -> Result<String> {
        let timeout = Duration::from_secs(5);
        let mut stream = TcpStream::connect_timeout(&to, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        Ok(io::read_to_string(stream)?)
    })?;
    let response = response.with_context(|| format!("host {from} connects to {to}"))?;
    ensure!(response.starts_with("HTTP/"), "{to} sent {response:?}");
    let body = response.trim_end().lines().last();
    Ok(body.context("the response is empty")?.to_owned())
}

#[test]
fn both_docker_releases_keep_the_contract_of_the_fake_swarm() -> Result<()> {
    with_swarm(|_, hosts| (1..=2).try_for_each(|node| hosts.check_swarm_contract(node)))
}

#[test]
fn stack_gets_virtual_ips_names_isolation_and_published_ports() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let server = serde_json::json!(["sh", "-c", SERVER.replace('$', "$$")]);
        let file = format!(
            r#"
            x-task: &task {{ image: box, stop_signal: KILL, command: {server} }}
            services:
              web: {{ <<: *task, networks: [front], ports: ["8000:80"], deploy: {{ mode: global }} }}
              db: {{ <<: *task, hostname: db, networks: {{ back: {{ aliases: [postgres] }} }},
                    deploy: {{ placement: {{ constraints: [node.hostname == node-1] }} }} }}
              app: {{ <<: *task, networks: [front, back],
                     deploy: {{ placement: {{ constraints: [node.hostname == node-2] }} }} }}
            networks:
              front: {{ driver: "ovl:latest", labels: {{ tier: front }} }}
              back: {{ driver: "ovl:latest", internal: true }}"#
        );
        hosts.deploy(2, "shop", &file)?;
        let app = hosts.wait_for_task(2, "shop_app")?;
        let web = hosts.wait_for_task(1, "shop_web")?;
        let db = hosts.wait_for_task(1, "shop_db")?;
        for name in ["db", "postgres", "shop_db", "tasks.db"] {
            eventually(SETTLE_TIMEOUT, || {
                hosts.exec(2, &app, &["wget", "-qO-", name])
            })?;
        }
        eventually(SETTLE_TIMEOUT, || {
            let pages = fetch_repeatedly(hosts, 2, &app, "web")?;
            ensure!(BTreeSet::from_iter(pages.lines()).len() == 2, "{pages}");
            Ok(())
        })?;

        // The cluster serves the address that the swarm has allocated.
        let service = cluster.json(1, &["service", "inspect", "--network=shop_back", "shop_db"])?;
        let address = service[0]["addresses"][0].as_str().context("no address")?;
        let endpoint = &hosts.api(2, "GET", "/services/shop_db", None)?["Endpoint"];
        ensure!(endpoint["VirtualIPs"][0]["Addr"] == format!("{address}/24"));
        ping(hosts, 2, &app, address)?;
        ensure!(
            ping(hosts, 1, &web, address).is_err(),
            "web reaches the network `back`"
        );
        let routes = hosts.exec(1, &db, &["ip", "route"])?;
        ensure!(!routes.contains("default"), "{routes}");
        let name = hosts.inspect(2, &app)?["Name"].to_string();
        let route = format!("{} shop_db:80", name.trim_matches(['"', '/']));
        check_trace(cluster, 2, &route, None, "to shop-db-")?;

        for route in [(1, 2), (2, 1)] {
            let client = cluster.address(route.0)?.to_string();
            eventually(SETTLE_TIMEOUT, || get(cluster, route, "/"))?;
            for _ in 0..8 {
                let seen = get(cluster, route, "/cgi-bin/client")?;
                ensure!(seen.contains(&client), "{seen}");
            }
        }
        check_ingress_network_is_closed(cluster, hosts, &web)?;
        closed_ingress::check_unopened_port(cluster, hosts)
    })
}

/// Checks that Docker's load balancer can ping the task `web` on node 1, but cannot connect to it.
fn check_ingress_network_is_closed(
    cluster: &Cluster,
    hosts: &DockerHosts,
    web: &str,
) -> Result<()> {
    let address = super::container_ip(hosts, 1, web, "ingress")?;
    let from_balancer = |arguments: &[&str]| {
        let mut nsenter = hosts.command(1, "nsenter")?;
        nsenter.arg("--net=/run/docker/netns/ingress_sbox");
        command::capture(nsenter.args(arguments), SETTLE_TIMEOUT)
    };
    eventually(SETTLE_TIMEOUT, || {
        from_balancer(&["ping", "-c1", "-W2", &address])
    })?;
    let dropped = || -> Result<u64> {
        let status = cluster.status(1)?;
        let mut drops = status["drops"].as_array().into_iter().flatten();
        let counter = drops.find(|it| it["reason"] == "unencrypted_ingress");
        Ok(counter.and_then(|it| it["packets"].as_u64()).unwrap_or(0))
    };
    let before = dropped()?;
    let connect = format!(": </dev/tcp/{address}/80");
    let connect = |seconds| from_balancer(&["timeout", seconds, "bash", "-c", &connect]);
    ensure!(
        connect("1").is_err(),
        "the ingress network reaches the task"
    );
    let counted = eventually(SETTLE_TIMEOUT, || {
        let now = dropped()?;
        ensure!(now > before, "the status lacks the task's drops");
        Ok(now)
    })?;
    // The connection succeeds without the agent's rule.
    let pid = hosts.inspect(1, web)?["State"]["Pid"].to_string();
    let mut nsenter = hosts.command(1, "nsenter")?;
    nsenter.args([
        "--net",
        "--target",
        &pid,
        "nft",
        "delete table ip overlay_ingress",
    ]);
    command::capture(&mut nsenter, SETTLE_TIMEOUT)?;
    connect("30")?;
    ensure!(dropped()? >= counted, "the total has decreased");
    Ok(())
}

#[test]
fn updates_and_rollbacks_lose_no_request_and_avoid_unhealthy_tasks() -> Result<()> {
    with_swarm(|cluster, hosts| {
        docker(hosts, 2, "network create -d ovl:latest blue", &[])?;
        let create = "service create -d --no-resolve-image --name=web --network=blue -p 8000:80 \
                      --replicas=2 --stop-signal=KILL --health-interval=1s -e V=bad \
                      --health-start-period=10m --update-monitor=1s --rollback-monitor=1s";
        let health = "--health-cmd=test $V != bad";
        docker(hosts, 2, create, &[health, "box", "sh", "-c", SERVER])?;
        hosts.wait_for_task(1, "web")?;
        eventually(SETTLE_TIMEOUT, || {
            let listed = cluster.overlay(2, &["service", "ls"])?;
            ensure!(listed.contains("8000"), "{listed}");
            Ok(())
        })?;
        // Not even a service without healthy tasks uses an unhealthy one.
        let early = get(cluster, (1, 2), "/");
        ensure!(early.is_err(), "{early:?}");

        let update = |options: &str| {
            docker(
                hosts,
                2,
                "service update -d --no-resolve-image",
                &Vec::from_iter(options.split(' ').chain(["web"])),
            )
        };
        let wait_for_pages = |version: &str, count: usize| {
            eventually(SETTLE_TIMEOUT, || {
                let pages = (0..16).map(|_| get(cluster, (1, 2), "/"));
                let pages = pages.collect::<Result<BTreeSet<_>>>()?;
                let is_done =
                    pages.len() == count && pages.iter().all(|it| it.starts_with(version));
                ensure!(is_done, "{pages:?}");
                Ok(())
            })
        };
        let wait_for_tasks = |count: usize| {
            eventually(SETTLE_TIMEOUT, || {
                let endpoints = [cluster.endpoint_names(1)?, cluster.endpoint_names(2)?].concat();
                let tasks =
                    BTreeSet::from_iter(endpoints.iter().filter(|it| it.starts_with("web-")));
                ensure!(tasks.len() == count, "{tasks:?}");
                Ok(())
            })
        };
        update("--env-add=V=one --update-parallelism=0")?;
        wait_for_pages("one", 2)?;
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let load = scope.spawn(|| -> Result<()> {
                for route in [(1, 2), (2, 1)].into_iter().cycle().take(10_000) {
                    let page = get(cluster, route, "/")?;
                    ensure!(!page.starts_with("bad"), "an unhealthy task got a request");
                    if is_done.load(Ordering::Relaxed) {
                        break;
                    }
                    thread::sleep(Duration::from_millis(25));
                }
                Ok(())
            });
            let changes = || {
                update("--env-add=V=two --update-parallelism=1")?;
                wait_for_pages("two", 2)?;
                update("--env-add=V=bad --update-order=start-first")?;
                wait_for_tasks(3)?;
                wait_for_pages("two", 2)?;
                docker(hosts, 2, "service rollback -d web", &[])?;
                wait_for_tasks(2)?;
                update("--replicas=1")?;
                wait_for_tasks(1)
            };
            let changed = changes();
            is_done.store(true, Ordering::Relaxed);
            load.join().ok().context("a thread panicked")??;
            changed
        })
    })
}

#[test]
fn policies_apply_to_a_task_on_dockers_gateway_bridge() -> Result<()> {
    with_swarm(|cluster, hosts| super::policies::check_bridge_of_task(cluster, hosts))
}

#[test]
fn redeployed_stack_runs_while_the_old_tasks_still_stop() -> Result<()> {
    with_swarm(|_, hosts| {
        // The new task runs on the other host, and must start at its first attempt.
        let file = |node: u32| {
            format!(
                r#"
                services:
                  app:
                    image: box
                    command: httpd -f
                    stop_grace_period: 3s
                    deploy:
                      restart_policy: {{ condition: none }}
                      placement: {{ constraints: [node.hostname == node-{node}] }}
                networks:
                  default: {{ driver: "ovl:latest" }}"#
            )
        };
        hosts.deploy(2, "blog", &file(1))?;
        hosts.wait_for_task(1, "blog_app")?;
        docker(hosts, 2, "stack rm blog", &[])?;
        eventually(SETTLE_TIMEOUT, || hosts.deploy(2, "blog", &file(2)))?;
        let task = hosts.wait_for_task(2, "blog_app")?;
        wait_for_ping(hosts, 2, &task, "app")?;
        // The agent restores a reservation that a prune has removed.
        docker(hosts, 2, "network rm ovl-reserved-10-0-1-0-24", &[])?;
        wait_for_reservation(hosts)
    })
}

#[test]
fn refused_networks_are_reported_and_join_no_other_network() -> Result<()> {
    with_swarm(|cluster, hosts| {
        cluster.create_network("other", &["--subnet=192.168.77.0/24"])?;
        docker(
            hosts,
            2,
            "network create -d ovl:latest --opt encryptd typo",
            &[],
        )?;
        docker(
            hosts,
            2,
            "network create -d ovl:latest --subnet=192.168.77.0/24 twin",
            &[],
        )?;
        for (name, reason) in [
            ("typo", "unknown option `encryptd`"),
            (
                "twin",
                "subnet 192.168.77.0/24 overlaps cluster network other",
            ),
        ] {
            for node in [1, 2] {
                cluster.wait_for_problem_text(node, &format!("Swarm network {name}: {reason}"))?;
            }
            let create = "service create -d --no-resolve-image --restart-condition=none --name";
            docker(hosts, 2, create, &[name, "--network", name, "box"])?;
            eventually(SETTLE_TIMEOUT, || {
                let tasks = docker(hosts, 2, "service ps --no-trunc", &[name])?;
                ensure!(tasks.contains(reason), "{tasks}");
                Ok(())
            })?;
            docker(hosts, 2, "service rm", &[name])?;
            eventually(SETTLE_TIMEOUT, || docker(hosts, 2, "network rm", &[name]))?;
        }
        eventually(SETTLE_TIMEOUT, || cluster.check_healthy(1))?;
        cluster
            .overlay(1, &["network", "rm", "--yes", "other"])
            .map(drop)
    })
}

#[test]
fn ordinary_containers_return_after_docker_restarts_with_the_plugin() -> Result<()> {
    with_swarm(|_, hosts| {
        for node in [1, 2] {
            hosts.wait_for_network(node, "payroll")?;
            let options = [
                "--network=payroll",
                "--restart=always",
                "--stop-signal=KILL",
            ];
            run_container(hosts, node, "old", &options)?;
            hosts.stop(node)?;
            hosts.start(node, &[])?;
            wait_for_ping(hosts, node, "old", "old")?;
            docker(hosts, node, "run --rm --network=payroll box true", &[])?;
            docker(hosts, node, "rm -f old", &[])?;
            eventually(SETTLE_TIMEOUT, || docker(hosts, node, "node ls", &[]))?;
        }
        Ok(())
    })
}

/// Release 0.5 required this setup.
#[test]
fn dnsrr_service_uses_the_service_that_its_network_declares() -> Result<()> {
    with_swarm(|cluster, hosts| {
        let create = "network create -d ovl:latest --scope=swarm --subnet=10.0.9.0/24 \
                      --opt=publish=web:8000:80 blue";
        docker(hosts, 1, create, &[])?;
        let create = "service create -d --no-resolve-image --mode=global --stop-signal=KILL \
                      --network=blue --endpoint-mode=dnsrr --name=web box httpd -f";
        docker(hosts, 1, create, &[])?;
        let tasks = [
            hosts.wait_for_task(1, "web")?,
            hosts.wait_for_task(2, "web")?,
        ];
        eventually(SETTLE_TIMEOUT, || {
            let found = hosts.exec(2, &tasks[1], &["nslookup", "tasks.web"])?;
            let addresses = found.split_whitespace();
            let addresses = BTreeSet::from_iter(addresses.filter(|it| it.starts_with("10.0.9.")));
            ensure!(addresses.len() == 2, "{found}");
            (addresses.iter()).try_for_each(|address| ping(hosts, 1, &tasks[0], address))
        })?;
        let shown = cluster.json(1, &["service", "inspect", "--network=blue", "web"])?;
        let address = shown[0]["addresses"][0].as_str().context("an address")?;
        eventually(SETTLE_TIMEOUT, || {
            let listed = cluster.overlay(2, &["service", "ls"])?;
            let pinged = hosts.exec(2, &tasks[1], &["ping", "-c1", "web"])?;
            let is_served = listed.contains("2/2") && pinged.contains(&format!("from {address}"));
            ensure!(is_served, "{listed}{pinged}");
            Ok(())
        })?;
        super::wait_for_published_port(cluster)?;
        // Without `--attachable`, only Swarm services can use the network.
        let (_, text) =
            hosts.docker_expect_failure(1, &["run", "--network=blue", "box", "true"])?;
        ensure!(text.contains("not manually attachable"), "{text}");
        // The network outlives its last task, and `overlay network rm` also removes it from Docker.
        docker(hosts, 1, "service rm web", &[])?;
        eventually(SETTLE_TIMEOUT, || {
            let left = cluster.endpoint_names(2)?;
            ensure!(!left.iter().any(|it| it.starts_with("web-")), "{left:?}");
            Ok(())
        })?;
        eventually(SETTLE_TIMEOUT, || {
            cluster.overlay(1, &["network", "rm", "--yes", "blue"])
        })?;
        eventually(SETTLE_TIMEOUT, || {
            let listed = docker(hosts, 2, "network ls", &[])?;
            ensure!(!listed.contains("blue"), "{listed}");
            Ok(())
        })
    })
}
