//! Follows the tutorial `docs/first-cluster.md`, and compares the output that it shows.

use anyhow::Result;
use overlay_tests::{
    cluster::{Cluster, spec_with_containers},
    lab::command,
    manual::Page,
};

#[test]
fn tutorial_creates_a_verified_encrypted_cluster() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["web", "db", "unused"]))?;
    let mut page = Page::read("first-cluster.md").ignoring_numbers();
    // These parts of the status depend on the kernel and on the test's speed.
    page.replace(
        "GSO is on for ESP over IPv4: the kernel passed the offload test",
        "...",
    )?;
    page.replace("seconds old", "...")?;
    for name in ["web", "db"] {
        // The page creates the namespace again under the lab's name, so that the lab removes it.
        let netns = cluster.lab.netns(name)?.name();
        command::run_args("ip", &format!("netns del {netns}"))?;
        page.replace(&format!("netns add {name}"), &format!("netns add {netns}"))?;
        page.replace(
            &format!("--netns {name}"),
            &format!("--netns {netns} --name {name}"),
        )?;
    }
    page.replace(
        "exec web",
        &format!("exec {}", cluster.lab.netns("web")?.name()),
    )?;
    for node in 1..=3 {
        cluster.agent_mut(node)?.start()?;
    }
    for (heading, steps) in page.sections() {
        if !steps.is_empty() {
            page.follow(heading, &cluster, None)?;
        }
    }
    Ok(())
}
