//! Runs the commands that the pages in `docs/` print.
//!
//! A command follows the prompt `node-1# `, or `$ ` outside the nodes. The lines below it in the
//! same code block must appear in its output. `...` stands for omitted lines, or for a part of a line.

mod step;

use std::iter;

use anyhow::{Context as _, Result, ensure};

pub use self::step::Step;
use crate::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::DockerHosts,
    docs,
    lab::eventually,
};

const FENCE: &str = "```";

/// The text of a page of the manual.
#[derive(Debug, Clone)]
pub struct Page {
    text: String,
    ignores_numbers: bool,
}

impl Page {
    /// Reads a page, given its path relative to `docs/`.
    pub fn read(path: &str) -> Self {
        Self::from_text(docs::read(path))
    }

    pub const fn from_text(text: String) -> Self {
        Self {
            text,
            ignores_numbers: false,
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Lets each word of the shown output that contains a digit match any text. Use this for output
    /// with IDs, times or counters.
    #[must_use]
    pub const fn ignoring_numbers(mut self) -> Self {
        self.ignores_numbers = true;
        self
    }

    /// Adapts the page to the lab. Fails if the page does not contain `old`.
    pub fn replace(&mut self, old: &str, new: &str) -> Result<()> {
        ensure!(self.text.contains(old), "the page lacks `{old}`");
        self.text = self.text.replace(old, new);
        Ok(())
    }

    /// Returns the rest of the first command that starts with `start`.
    pub fn arguments(&self, start: &str) -> Result<&str> {
        let lines = self.text.lines().map(str::trim_start);
        let mut commands = lines.map(|line| split_prompt(line).map_or(line, |(_, rest)| rest));
        let found = commands.find_map(|line| line.strip_prefix(start));
        found.with_context(|| format!("the page lacks `{start}`"))
    }

    /// Returns `line` as a command for `node`. Fails unless the page's prose prints it in backticks.
    pub fn inline(&self, node: u32, line: &str) -> Result<Step> {
        let quoted = format!("`{line}`");
        ensure!(self.text.contains(&quoted), "the page lacks {quoted}");
        Ok(Step::new(Some(node), line, iter::empty(), false))
    }

    /// Returns the page's first YAML file.
    pub fn yaml(&self) -> Result<&str> {
        let (_, rest) = self.text.split_once("```yaml\n").context("no YAML block")?;
        Ok(rest.split_once(FENCE).context("the block has no end")?.0)
    }

    /// Returns each heading with its commands. A section ends at the next heading of any level.
    pub fn sections(&self) -> Vec<(&str, Vec<Step>)> {
        let mut sections: Vec<(&str, Vec<Step>)> = Vec::new();
        let mut lines = self.text.lines().map(str::trim);
        while let Some(line) = lines.next() {
            if line.starts_with('#') {
                sections.push((line.trim_start_matches(['#', ' ']), Vec::new()));
            } else if line.starts_with(FENCE) {
                let block = self.parse_block(lines.by_ref().take_while(|it| *it != FENCE));
                if let Some((_, steps)) = sections.last_mut() {
                    steps.extend(block);
                }
            }
        }
        sections
    }

    fn parse_block<'a>(&self, lines: impl Iterator<Item = &'a str>) -> Vec<Step> {
        let mut lines = lines.peekable();
        let mut steps = Vec::new();
        while let Some(line) = lines.next() {
            let Some((node, typed)) = split_prompt(line) else {
                continue;
            };
            let mut line = typed.to_owned();
            while let Some(rest) = lines.next_if(|_| line.ends_with(['\\', '|'])) {
                line = format!("{} {rest}", line.trim_end_matches(['\\', ' ']));
            }
            let shown = iter::from_fn(|| lines.next_if(|it| split_prompt(it).is_none()));
            steps.push(Step::new(node, &line, shown, self.ignores_numbers));
        }
        steps
    }

    /// Returns the commands of the section with exactly this heading. Fails if there are none.
    pub fn steps(&self, heading: &str) -> Result<Vec<Step>> {
        let section = self.sections().into_iter().find(|it| it.0 == heading);
        let (_, steps) = section.with_context(|| format!("the page has no section {heading}"))?;
        ensure!(!steps.is_empty(), "{heading} has no commands");
        Ok(steps)
    }

    /// Runs the commands of a section with [`Step::execute`], as [`Self::follow_with`] does.
    pub fn follow(
        &self,
        heading: &str,
        cluster: &Cluster,
        hosts: Option<&DockerHosts>,
    ) -> Result<()> {
        self.follow_with(heading, |step| step.execute(cluster, hosts))
            .with_context(|| cluster.diagnostics())
    }

    /// Passes each command of a section to `execute`, and checks the output that it returns. Repeats
    /// a command that fails, because a test leaves less time between two commands than a reader does.
    pub fn follow_with(
        &self,
        heading: &str,
        mut execute: impl FnMut(&Step) -> Result<String>,
    ) -> Result<()> {
        for step in self.steps(heading)? {
            eventually(SETTLE_TIMEOUT, || step.check(&execute(&step)?))
                .with_context(|| step.line.clone())?;
        }
        Ok(())
    }

    /// Runs the commands of a section with [`Step::perform`], which repeats no change.
    pub fn perform(&self, heading: &str, cluster: &mut Cluster) -> Result<()> {
        for step in self.steps(heading)? {
            step.perform(cluster)?;
        }
        Ok(())
    }
}

/// Splits a line into the node number of its prompt, and the command.
fn split_prompt(line: &str) -> Option<(Option<u32>, &str)> {
    if let Some(rest) = line.strip_prefix("$ ") {
        return Some((None, rest));
    }
    let (node, rest) = line.strip_prefix("node-")?.split_once("# ")?;
    Some((Some(node.parse().ok()?), rest))
}
