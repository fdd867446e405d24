//! The stacks, and the results that both drivers must produce.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    lab::eventually,
    manual::{Page, Step},
};

use super::swarm::{DOCKER, FAILS, OURS, Run, Task, with_drivers};
use crate::{docker_driver::one_cluster_swarm::get, plain_manual::procedure};

const BOTH: [&str; 2] = [DOCKER, OURS];
const API: &str = include_str!("stacks/api.yml");
const BLOG: &str = include_str!("stacks/blog.yml");
const WEB_PAGES: &str = "blog_web-node-1, blog_web-node-2";

/// Defines the tests `plain` and `encrypted` for each comparison.
macro_rules! comparisons {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            #[test]
            #[ignore = "needs the kernel `ipvs`: run with --long"]
            fn plain() -> anyhow::Result<()> {
                super::$name(false)
            }

            #[test]
            #[ignore = "needs the kernel `ipvs`: run with --long"]
            fn encrypted() -> anyhow::Result<()> {
                super::$name(true)
            }
        }
    )+};
}

comparisons!(
    names_virtual_ips_and_published_ports_match,
    isolation_of_tiers_matches,
    stacks_that_share_a_proxy_network_match,
    dns_round_robin_and_host_ports_match,
    updates_and_rollbacks_match,
);

fn names_virtual_ips_and_published_ports_match(encrypted: bool) -> Result<()> {
    with_drivers(&BOTH, encrypted, |run| {
        run.deploy("blog", BLOG)?;
        let (web, db) = (run.task(2, "blog_web")?, run.task(1, "blog_db")?);
        for name in ["db", "mysql", "blog_db", "tasks.db", "db.blog_default"] {
            run.expect_pages(&web, name, "blog_db-node-1");
        }
        run.expect_pages(&web, "blog_db-node-1", "blog_db-node-1");
        run.expect_pages(&db, "db", "blog_db-node-1");
        run.expect_pages(&db, "web", WEB_PAGES);
        run.expect_pages(&db, "web:81", FAILS);
        for (name, count) in [("web", 1), ("tasks.web", 2), ("tasks.blog_web", 2)] {
            run.expect_address_count(&db, name, count);
        }
        run.expect_address_count(&db, "unknown", 0);
        run.expect_address_count(&db, "tasks.blog_web.blog_default", 2);
        // The reverse name of a task is the name of its container, on every host.
        let name = run.hosts.inspect(1, &db.1)?["Name"].to_string();
        let name = format!("{}.blog_default", name.trim_matches(['"', '/']));
        for from in [&web, &db] {
            run.expect("the reverse name of the task", &name, |run| {
                let address = run.resolve(from, "tasks.db")?.pop_first();
                let found = run.exec(from, &["nslookup", &address.context("no task")?])?;
                let (_, rest) = found.split_once("name = ").context("no name")?;
                Ok(rest.trim().trim_end_matches('.').to_owned())
            });
        }
        run.expect("a ping of the virtual IP address", "works", |run| {
            run.exec(&web, &["ping", "-c1", "-W2", "db"])?;
            Ok("works".into())
        });
        run.expect_published([WEB_PAGES; 2]);
        run.expect_egress(&db, true);
        // A task reaches a published port through the address of either host.
        for node in [1, 2] {
            let port = format!("{}:8000", run.cluster.address(node)?);
            run.expect_pages(&db, &port, WEB_PAGES);
        }
        Ok(())
    })
}

fn isolation_of_tiers_matches(encrypted: bool) -> Result<()> {
    with_drivers(&BOTH, encrypted, |run| {
        run.deploy("app", include_str!("stacks/tiers.yml"))?;
        let (front, queue) = (run.task(1, "app_front")?, run.task(1, "app_queue")?);
        let worker = run.task(2, "app_worker")?;
        run.expect_pages(&worker, "front", "app_front-node-1");
        run.expect_pages(&worker, "queue", "app_queue-node-1");
        for (from, hidden) in [(&front, "queue"), (&queue, "front")] {
            run.expect_pages(from, "worker", "app_worker-node-2");
            run.expect_address_count(from, hidden, 0);
            for name in [hidden.to_owned(), format!("tasks.{hidden}")] {
                let address = run.resolve(&worker, &name)?.pop_first();
                run.expect_pages(from, &address.context(name)?, FAILS);
            }
        }
        for (task, has_egress) in [(&front, true), (&worker, true), (&queue, false)] {
            run.expect_egress(task, has_egress);
        }
        Ok(())
    })
}

fn stacks_that_share_a_proxy_network_match(encrypted: bool) -> Result<()> {
    with_drivers(&BOTH, encrypted, |run| {
        let option = if run.encrypted { "-o encrypted" } else { "" };
        let create = format!("network create --attachable {option} -d {}", run.driver);
        run.docker(1, &format!("{create} proxy"))?;
        for site in ["one", "two"] {
            run.deploy(site, include_str!("stacks/site.yml"))?;
        }
        run.docker(2, "run -d --name=edge --network=proxy box httpd -f")?;
        let proxy = Task(2, "edge".into());
        for site in ["one", "two"] {
            let name = format!("{site}_app");
            let app = run.task(1, &name)?;
            run.expect_pages(&app, "db", &format!("{site}_db-node-2"));
            run.expect_pages(&proxy, &name, &format!("{name}-node-1"));
            run.expect_address_count(&app, "edge", 1);
            // The site's own network comes first, because Docker sorts the networks by name.
            if site == "one" {
                run.expect_pages(&app, "app", "one_app-node-1");
                run.expect_address_count(&app, "two_db", 0);
            }
        }
        run.expect_address_count(&proxy, "app", 2);
        run.expect_address_count(&proxy, "db", 0);
        run.docker(1, "stack rm two")?;
        run.expect_pages(&proxy, "app", "one_app-node-1");
        run.expect_address_count(&proxy, "two_app", 0);
        run.docker(2, "rm -f edge").map(drop)
    })
}

fn dns_round_robin_and_host_ports_match(encrypted: bool) -> Result<()> {
    with_drivers(&BOTH, encrypted, |run| {
        run.deploy("kv", include_str!("stacks/store.yml"))?;
        let exporter = run.task(2, "kv_exporter")?;
        for name in ["member-1", "member-2"] {
            run.expect_pages(&exporter, name, name);
        }
        for name in ["member", "kv_member", "tasks.member", "tasks.exporter"] {
            run.expect_address_count(&exporter, name, 2);
        }
        run.expect_published(["kv_exporter-node-1", "kv_exporter-node-2"]);
        for count in [3, 1, 0] {
            run.docker(1, &format!("service scale -d kv_member={count}"))?;
            run.expect_address_count(&exporter, "member", count);
        }
        run.docker(1, "service rm kv_exporter")?;
        run.expect_published([FAILS; 2]);
        Ok(())
    })
}

fn updates_and_rollbacks_match(encrypted: bool) -> Result<()> {
    with_drivers(&BOTH, encrypted, |run| {
        let file = |version| API.replace("VERSION", version);
        run.deploy("shop", &file("one"))?;
        let client = run.task(2, "shop_client")?;
        run.expect_address_count(&client, "tasks.api", 2);
        run.expect_published(["one api"; 2]);
        run.expect_pages(&client, "api", "one api");
        for (version, state) in [("two", "completed"), ("bad", "rollback_completed")] {
            let pages = pages_during(run, &client, || {
                run.deploy("shop", &file(version))?;
                wait_for_update(run, state)
            })?;
            let (driver, count) = (run.driver, pages.len());
            let is_good = |page: &&String| ["one api", "two api"].contains(&page.as_str());
            let others = Vec::from_iter(pages.iter().filter(|it| !is_good(it)));
            println!("{driver}: update to {version}: {others:?} among {count} requests");
            ensure!(count >= 10 && !pages.iter().any(|it| it.starts_with("bad")));
            // Docker's driver sometimes loses a request, which ours need not imitate.
            ensure!(driver == DOCKER || others.is_empty());
            run.expect_pages(&client, "api", "two api");
            run.expect_address_count(&client, "tasks.api", 2);
        }
        Ok(())
    })
}

/// Requests the API through its name and its published port while `change` runs. Returns the pages
/// and the errors.
fn pages_during(
    run: &Run<'_>,
    client: &Task,
    change: impl FnOnce() -> Result<()>,
) -> Result<Vec<String>> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            let rounds = (0..2000).take_while(|_| !is_done.load(Ordering::Relaxed));
            let results = rounds.flat_map(|_| {
                thread::sleep(Duration::from_millis(250));
                let by_name = run.exec(client, &["timeout", "10", "wget", "-qO-", "api"]);
                let [first, second] = [(1, 2), (2, 1)].map(|it| get(run.cluster, it, "/"));
                [by_name, first, second]
            });
            Vec::from_iter(results.map(|it| it.unwrap_or_else(|error| format!("{error:#}"))))
        });
        let changed = change();
        is_done.store(true, Ordering::Relaxed);
        let pages = load.join().ok().context("a thread panicked");
        changed.and(pages)
    })
}

#[test]
#[ignore = "needs the kernel `ipvs`: run with --long"]
fn docker_ingress_serves_its_own_services_and_none_of_ours() -> Result<()> {
    with_drivers(&[OURS], false, |run| {
        run.deploy("blog", BLOG)?;
        (1..=2).try_for_each(|node| run.task(node, "blog_web").map(drop))?;
        run.expect_published([WEB_PAGES; 2]);
        // The routing mesh closes the port, because no node has this label.
        run.cluster.overlay(
            1,
            &["service", "update", "blog_web", "--publish-on=absent=yes"],
        )?;
        run.expect_published([FAILS; 2]);
        run.docker(1, "service rm blog_web")?;
        // This service has no network of ours, so its port crosses Docker's ingress network.
        let plain = BLOG.replace("driver: overlay", "driver: \"overlay\"");
        run.deploy("old", &plain)?;
        (1..=2).try_for_each(|node| run.task(node, "old_web").map(drop))?;
        run.expect_published(["old_web-node-1, old_web-node-2"; 2]);
        run.docker(1, "stack rm old").map(drop)
    })
}

#[test]
#[ignore = "needs the kernel `ipvs`: run with --long"]
fn failed_migration_to_our_driver_keeps_the_published_port() -> Result<()> {
    with_drivers(&[DOCKER], false, |run| {
        run.deploy("shop", &API.replace("VERSION", "one"))?;
        let client = run.task(2, "shop_client")?;
        run.expect_address_count(&client, "tasks.api", 2);
        run.expect_published(["one api"; 2]);
        run.docker(1, "network create -d ovl:latest --opt encrypted secret")?;
        let update = |version: &str, state: &str| {
            pages_during(run, &client, || {
                let update = "service update -d --no-resolve-image --network-add=secret";
                run.docker(1, &format!("{update} --env-add=V={version} shop_api"))?;
                wait_for_update(run, state)
            })
        };
        let pages = update("bad", "rollback_completed")?;
        ensure!(pages.iter().all(|it| it == "one api"), "{pages:?}");
        let pages = update("two", "completed")?;
        let lost = Vec::from_iter(pages.iter().filter(|it| !it.ends_with(" api")));
        // Requests can fail between the first healthy task and the move of the port.
        ensure!(lost.len() <= 4, "{lost:?} among {} requests", pages.len());
        run.expect_published(["two api"; 2]);
        let listed = run.cluster.overlay(1, &["service", "ls"])?;
        ensure!(listed.contains("8000"), "{listed}");
        eventually(SETTLE_TIMEOUT, || run.hosts.remove_swarm_objects(1, OURS))
    })
}

/// Migrates a stack under load, and then two standalone containers, with the manual's commands.
#[test]
#[ignore = "needs the kernel `ipvs`: run with --long"]
fn documented_migration_loses_no_request() -> Result<()> {
    with_drivers(&[DOCKER], false, |run| {
        let file = |networks| include_str!("stacks/migration.yml").replace("NETWORKS", networks);
        let request = |route| get(run.cluster, route, "/cgi-bin/api");
        let routes = [(1, 2), (2, 1)];
        run.deploy("shop", &file("default"))?;
        eventually(SETTLE_TIMEOUT * 2, || {
            let mut all = routes.into_iter().cycle().take(16);
            all.try_for_each(|route| {
                ensure!(request(route)? == "api api");
                Ok(())
            })
        })?;
        run.cluster
            .wait_for_problem_text(1, "shop_default (unencrypted)")?;
        // The hosts cannot reach a registry.
        let offline = [("-c stack.yml", "--resolve-image=never -c /run/stack.yml")];
        let [deploy, list, remove] = procedure("swarm.md", "Migrate a running stack", &offline)?;
        let execute = |step: &Step| step.check(&step.execute(run.cluster, Some(run.hosts))?);
        let migrate = || {
            for (networks, count) in [("default, secure", 2), ("secure", 1)] {
                let path = run.hosts.path(1, "/run/stack.yml")?;
                fs::write(path, run.stack_file(&file(networks)))?;
                execute(&deploy)?;
                wait_for_networks(run, count)?;
                execute(&list)?;
            }
            eventually(SETTLE_TIMEOUT, || execute(&remove))
        };
        let is_done = AtomicBool::new(false);
        let pages = thread::scope(|scope| {
            let load = scope.spawn(|| {
                let all = routes.into_iter().cycle().take(10_000);
                let all = all.take_while(|_| !is_done.load(Ordering::Relaxed));
                Vec::from_iter(all.map(|route| {
                    thread::sleep(Duration::from_millis(200));
                    request(route).unwrap_or_else(|error| format!("{error:#}"))
                }))
            });
            let migrated = migrate();
            is_done.store(true, Ordering::Relaxed);
            let pages = load.join().ok().context("a thread panicked");
            migrated.and(pages)
        })?;
        let (lost, count) = (pages.iter().filter(|it| *it != "api api"), pages.len());
        let lost = Vec::from_iter(lost);
        ensure!(
            count >= 10 && lost.is_empty(),
            "{lost:?} among {count} requests"
        );
        eventually(SETTLE_TIMEOUT, || run.cluster.check_healthy(1))?;
        eventually(SETTLE_TIMEOUT, || run.hosts.remove_swarm_objects(1, OURS))?;
        migrate_containers(run)
    })
}

/// Moves two running containers from a network of Docker's driver to an `ovl` network.
fn migrate_containers(run: &Run<'_>) -> Result<()> {
    let containers = [Task(1, "web".into()), Task(2, "db".into())];
    run.docker(1, "network create -d overlay --attachable old-net")?;
    for Task(node, name) in &containers {
        run.docker(
            *node,
            &format!("run -d --name={name} --network=old-net box httpd -f"),
        )?;
    }
    let heading = "Migrating from Docker's overlay driver";
    Page::read("docker.md").follow(heading, run.cluster, Some(run.hosts))?;
    for (from, to) in containers.iter().zip(["db", "web"]) {
        eventually(SETTLE_TIMEOUT, || {
            run.exec(from, &["ping", "-c1", "-W2", to])
        })?;
    }
    for Task(node, name) in &containers {
        run.docker(*node, &format!("rm -f {name}"))?;
    }
    Ok(())
}

/// Waits until all running tasks of the migrating stack have `count` networks besides `ingress`.
fn wait_for_networks(run: &Run<'_>, count: usize) -> Result<()> {
    eventually(SETTLE_TIMEOUT * 3, || {
        let tasks = run.hosts.api(1, "GET", "/tasks", None)?;
        let tasks = tasks.as_array().context("no list")?.iter();
        let running = tasks.filter(|it| it["Status"]["State"] == "running");
        let counts =
            Vec::from_iter(running.map(|it| it["Spec"]["Networks"].as_array().map(Vec::len)));
        ensure!(counts == [Some(count); 2], "{counts:?}");
        Ok(())
    })
}

fn wait_for_update(run: &Run<'_>, state: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT * 2, || {
        let service = run.hosts.api(1, "GET", "/services/shop_api", None)?;
        let status = &service["UpdateStatus"];
        ensure!(status["State"] == state, "{status}");
        Ok(())
    })
}
