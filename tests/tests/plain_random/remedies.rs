//! Follows the remedies that `overlay status` prints.
//!
//! The operator acts only on a symptom that the model explains, and only if the output names the
//! command. Any other problem remains, and fails the run.

use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_tests::cluster::node_name;
use serde_json::Value as Json;

use super::{
    checks::routers::is_router,
    model::{Key, Value},
    world::{World, log},
};

/// The time for which the operator lets a node look for the managers before joining it again.
const REJOIN_DELAY: Duration = Duration::from_secs(15);

struct Remedy {
    /// The `state` of the node, or the code of one of its problems.
    symptom: &'static str,
    /// The words with which `overlay status` must advise the remedy.
    advice: &'static str,
    /// Whether the steps so far explain the symptom on a host.
    is_expected: fn(&World, u32) -> bool,
    /// The time that the cluster gets to heal by itself.
    delay: Duration,
    follow: fn(&mut World, u32, &Json) -> Result<()>,
}

const REMEDIES: &[Remedy] = &[
    Remedy {
        symptom: "locked",
        advice: "overlay unlock",
        is_expected: |world, host| world.unlock_keys.contains_key(&host),
        delay: Duration::ZERO,
        follow: unlock,
    },
    Remedy {
        symptom: "evicted",
        advice: "overlay leave",
        is_expected: may_be_removed,
        delay: Duration::ZERO,
        follow: leave,
    },
    Remedy {
        symptom: "no_cluster",
        advice: "overlay join",
        is_expected: may_be_removed,
        delay: Duration::ZERO,
        follow: join,
    },
    Remedy {
        symptom: "managers_unreachable",
        advice: "overlay join",
        is_expected: may_be_locked_out,
        delay: REJOIN_DELAY,
        follow: join,
    },
    Remedy {
        symptom: "no_quorum",
        advice: "overlay join",
        is_expected: may_be_locked_out,
        delay: REJOIN_DELAY,
        follow: join,
    },
    Remedy {
        symptom: "manager_state_outdated",
        advice: "overlay restore",
        is_expected: |world, host| {
            world.is_rolled_back && world.with_role(&Value::Manager).contains(&host)
        },
        delay: Duration::ZERO,
        follow: restore_own_state,
    },
    Remedy {
        symptom: "store_rolled_back",
        advice: "overlay store repair",
        is_expected: |world, _| world.is_rolled_back,
        delay: Duration::ZERO,
        follow: |world, host, _| world.run(host, "store repair", "", Vec::new()).map(drop),
    },
    Remedy {
        symptom: "eviction_lost",
        advice: "overlay node rm --force",
        is_expected: |world, _| world.are_rejoins_allowed(),
        delay: Duration::ZERO,
        follow: repeat_evictions,
    },
    Remedy {
        symptom: "endpoint_network_missing",
        advice: "overlay endpoint detach",
        is_expected: |_, _| true,
        delay: Duration::ZERO,
        follow: detach_endpoints,
    },
    Remedy {
        symptom: "endpoint_address_unleased",
        advice: "overlay endpoint detach",
        is_expected: |_, _| true,
        delay: Duration::ZERO,
        follow: detach_endpoints,
    },
    Remedy {
        symptom: "lan_without_router",
        advice: "overlay network release-lan",
        is_expected: |world, _| has_no_lan_router(world).unwrap_or(false),
        delay: Duration::ZERO,
        follow: release_lans,
    },
];

/// Follows the first remedy that applies to `host`. `waited` is the time since all faults ended.
pub fn follow(world: &mut World, host: u32, waited: Duration) -> Result<()> {
    let status = world.get(host, "status")?;
    // An operator whose `overlay leave` was interrupted repeats the command.
    if world.leaving.contains(&host) && status["state"] != "no_cluster" {
        return leave(world, host, &status);
    }
    for remedy in REMEDIES {
        let is_shown = status["state"] == remedy.symptom
            || problems(&status).any(|it| it["code"] == remedy.symptom);
        if !is_shown || waited < remedy.delay || !(remedy.is_expected)(world, host) {
            continue;
        }
        let text = world.cluster.overlay_allowing_problems(host, &["status"])?;
        let words: Vec<_> = text.split_whitespace().collect();
        if words.join(" ").contains(remedy.advice) {
            log(format_args!("  node-{host} reports {}", remedy.symptom));
            return (remedy.follow)(world, host, &status);
        }
    }
    Ok(())
}

pub fn problems(status: &Json) -> impl Iterator<Item = &Json> {
    status["problems"].as_array().into_iter().flatten()
}

fn may_be_removed(world: &World, host: u32) -> bool {
    world.model.may_be_absent(&Key::Node(host))
}

fn may_be_locked_out(world: &World, host: u32) -> bool {
    world.are_rejoins_allowed() || may_be_removed(world, host)
}

fn has_no_lan_router(world: &World) -> Result<bool> {
    let assigned = world.list(working_manager(world)?, "assigned-hosts")?;
    Ok(!assigned.iter().any(is_router))
}

/// Returns a manager that has a quorum.
pub fn working_manager(world: &World) -> Result<u32> {
    let works = |host: &u32| {
        world.get(*host, "status").is_ok_and(|it| {
            it["state"] == "member"
                && it["node"]["role"] == "manager"
                && it["managers"]["quorum"] == true
        })
    };
    // Former managers can have a quorum of their own until they learn of a restore.
    let hosts = [world.with_role(&Value::Manager), world.members()].concat();
    let mut hosts = world.responsive(hosts).into_iter();
    hosts.find(works).context("no manager has a quorum")
}

/// Tries the newest key first. A reverted disk needs an older one.
fn unlock(world: &mut World, host: u32, _: &Json) -> Result<()> {
    let keys = world.unlock_keys.get(&host).cloned().unwrap_or_default();
    for key in keys.iter().rev() {
        if world.run(host, "unlock", key, Vec::new())?.is_some() {
            break;
        }
    }
    Ok(())
}

fn leave(world: &mut World, host: u32, _: &Json) -> Result<()> {
    world.disturb(host);
    let changes = vec![(Key::Node(host), None)];
    world
        .run(host, "leave --force --yes", "", changes)
        .map(drop)
}

/// Joins a host as a new worker, or a member with the role that the managers record for it.
pub fn join(world: &mut World, host: u32, status: &Json) -> Result<()> {
    let (manager, name) = (working_manager(world)?, node_name(host));
    let nodes = world.list(manager, "nodes")?;
    let listed = nodes.iter().find(|it| it["name"] == name.as_str());
    let own = listed.filter(|it| it["id"] == status["node"]["id"]);
    if listed.is_some() && own.is_none() {
        // An earlier identity of the host still has the name.
        world.run(manager, &format!("node rm --yes {name}"), "", Vec::new())?;
    }
    if status["state"] == "no_cluster" {
        world.leaving.remove(&host);
        world.destroy_containers(|it| it.host == host);
    }
    let role = own.and_then(|it| it["role"].as_str()).unwrap_or("worker");
    let token = world.cluster.token(manager, role)?;
    let address = world.cluster.address_seen_by(host, manager)?;
    let mut line = format!("join --token-file - --name {name} {address}");
    if world.variant.site_of(host).is_none() {
        line += &format!(" --advertise {}", world.cluster.advertise_addresses(host)?);
    }
    let as_new_worker = own
        .is_none()
        .then_some((Key::Node(host), Some(Value::Worker)));
    world
        .run(host, &line, &token, Vec::from_iter(as_new_worker))
        .map(drop)
}

fn restore_own_state(world: &mut World, host: u32, _: &Json) -> Result<()> {
    let mut others = world.with_role(&Value::Manager);
    others.retain(|other| *other != host);
    others
        .iter()
        .try_for_each(|other| world.stop_agent(*other))?;
    let demotions = others
        .iter()
        .map(|it| (Key::Node(*it), Some(Value::Worker)));
    if world
        .run(host, "restore --yes", "", demotions.collect())?
        .is_some()
    {
        world.is_rolled_back = false;
    }
    others
        .iter()
        .try_for_each(|other| world.start_agent(*other))
}

/// Runs the command in each remedy, which names the evicted node.
fn repeat_evictions(world: &mut World, _: u32, status: &Json) -> Result<()> {
    let manager = working_manager(world)?;
    for problem in problems(status).filter(|it| it["code"] == "eviction_lost") {
        for command in advised_commands(problem) {
            world.run(manager, &format!("{command} --yes"), "", Vec::new())?;
        }
    }
    Ok(())
}

fn release_lans(world: &mut World, _: u32, status: &Json) -> Result<()> {
    let manager = working_manager(world)?;
    let commands = problems(status).flat_map(advised_commands);
    for command in commands.filter(|it| it.starts_with("network release-lan ")) {
        world.run(manager, command, "", Vec::new())?;
    }
    Ok(())
}

/// Runs the command in each remedy, if the model allows the loss of the endpoint that it names.
fn detach_endpoints(world: &mut World, host: u32, status: &Json) -> Result<()> {
    let commands = problems(status).flat_map(advised_commands);
    for command in commands.filter(|it| it.starts_with("endpoint detach ")) {
        let key = Key::Endpoint(command.rsplit(' ').next().unwrap_or_default().to_owned());
        if world.model.may_be_absent(&key) {
            world.run(host, command, "", vec![(key, None)])?;
        }
    }
    Ok(())
}

/// Returns the arguments of each `overlay` command that the remedy of a problem quotes.
pub fn advised_commands(problem: &Json) -> impl Iterator<Item = &str> {
    let remedy = problem["remedy"].as_str().unwrap_or_default();
    let quoted = remedy.split('`').skip(1).step_by(2);
    quoted.filter_map(|it| it.strip_prefix("overlay "))
}
