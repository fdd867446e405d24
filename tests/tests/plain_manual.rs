//! Provides the manual's procedures to other tests, and checks that each procedure has a test.

use std::process::Command;

use anyhow::{Result, anyhow, bail, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, node_name},
    lab::{command, eventually},
    manual::{Page, Step},
};

/// The pages whose commands the tests must run.
const PAGES: [&str; 5] = [
    "../CHANGELOG.md",
    "etcd.md",
    "install.md",
    "operation.md",
    "upgrade.md",
];

/// The sections that need no test, because they recover, upgrade and remove nothing.
const EXCEPTIONS: [&str; 3] = [
    "Firewalls",
    "Install the Debian package",
    "Share etcd and restrict access",
];

/// Returns the `N` commands of a section, after replacing text in its page. IDs, cluster keys and
/// versions in the shown output match any text.
pub fn procedure<const N: usize>(
    page: &str,
    heading: &str,
    replacements: &[(&str, &str)],
) -> Result<[Step; N]> {
    let steps = read(page, replacements)?.steps(heading)?;
    let steps = steps.try_into();
    steps.map_err(|steps| anyhow!("{heading} does not have {N} commands: {steps:#?}"))
}

/// Performs all commands of a section, which is read as by [`procedure`].
pub fn perform(
    page: &str,
    heading: &str,
    replacements: &[(&str, &str)],
    cluster: &mut Cluster,
) -> Result<()> {
    read(page, replacements)?.perform(heading, cluster)
}

/// Runs a command that a page prints inside a sentence or a table, on `node`.
pub fn run_inline(
    page: &str,
    line: &str,
    replacements: &[(&str, &str)],
    cluster: &Cluster,
    node: u32,
) -> Result<String> {
    let step = read(page, replacements)?.inline(node, line)?;
    step.execute(cluster, None)
}

fn read(page: &str, replacements: &[(&str, &str)]) -> Result<Page> {
    let page = Page::read(page);
    let mask = |line: &str| Vec::from_iter(line.split(' ').map(mask_variable_word)).join(" ");
    let mut page = Page::from_text(Vec::from_iter(page.text().lines().map(mask)).join("\n"));
    for (old, new) in replacements {
        page.replace(old, new)?;
    }
    Ok(page)
}

fn mask_variable_word(word: &str) -> &str {
    let bare = word.trim_matches(['(', ')']);
    let is_id = bare.len() >= 12 && bare.chars().all(|it| it.is_ascii_hexdigit());
    let is_version = bare
        .split('.')
        .map(|it| it.parse::<u8>().is_ok())
        .eq([true; 3]);
    match is_id || is_version || bare.starts_with("OVLCLU-") {
        true => "...",
        false => word,
    }
}

/// Checks that a cluster is usable after a procedure: `manager` promotes `worker`, and learns of a
/// network that `worker` then creates.
pub fn check_promotion(cluster: &Cluster, manager: u32, worker: u32) -> Result<()> {
    cluster.overlay(manager, &["node", "promote", &node_name(worker)])?;
    let network = format!("promoted-{worker}");
    cluster.create_network_with_retry(worker, &network, &[])?;
    cluster.wait_for_network(manager, &network)?;
    eventually(SETTLE_TIMEOUT, || {
        let managers = &cluster.status(worker)?["managers"];
        ensure!(managers["voters"] == managers["total"], "{managers}");
        Ok(())
    })
}

/// Returns the name that a restore has given to the former node 1, whose name the new host has taken.
pub fn renamed_first_node(cluster: &Cluster, manager: u32) -> Result<String> {
    let nodes = cluster.overlay(manager, &["node", "ls"])?;
    let name = nodes
        .split_whitespace()
        .find(|it| it.starts_with("node-1-"));
    name.map(str::to_owned).ok_or_else(|| anyhow!("{nodes}"))
}

#[test]
fn every_procedure_is_named_by_a_test() -> Result<()> {
    let mut grep = Command::new("grep");
    grep.args(["--recursive", "--no-filename", "--include=*.rs", ""])
        .arg(overlay_tests::crate_directory().join("tests"));
    let sources = command::capture(&mut grep, COMMAND_TIMEOUT)?;
    let without_spaces = |text: &str| String::from_iter(text.split_whitespace());
    let sources = without_spaces(&sources);
    for page in PAGES {
        for (heading, steps) in Page::read(page).sections() {
            let is_named = sources.contains(&without_spaces(&format!("{page:?}, {heading:?}")));
            ensure!(
                steps.is_empty() || is_named || EXCEPTIONS.contains(&heading),
                "no test passes {page:?} and {heading:?} to `procedure` or `perform`"
            );
        }
    }
    Ok(())
}

const EXAMPLE: &str = "# Title

1. A step:

   ```
   # No heading
   node-2# overlay init \\
       --swarm    # a comment
   Cluster 93c6 has   a ... node.
   ...
   $ helm template |
     kubectl apply
   ```

### Subsection

```
node-1# overlay status
```
";

#[test]
fn section_yields_its_commands_and_checks_their_output() -> Result<()> {
    let page = Page::from_text(EXAMPLE.to_owned());
    let [init, helm] = &page.steps("Title")?[..] else {
        bail!("{:?}", page.sections());
    };
    ensure!(init.node == Some(2) && init.line == "overlay init --swarm");
    ensure!(helm.node.is_none() && helm.line == "helm template | kubectl apply");
    init.check("A warning\nCluster 93c6 has a new node.")?;
    ensure!(init.check("Cluster 93c6 has a new manager.").is_err());

    let other_id = "Cluster 51ab has a new node.";
    ensure!(init.check(other_id).is_err());
    page.ignoring_numbers().steps("Title")?[0].check(other_id)
}
