//! Creates clusters with the commands of the pages in `docs/quick-start/`.

use std::ops::{Deref, DerefMut};

use anyhow::Result;

use crate::{
    cluster::Cluster,
    container_hosts::{DockerHosts, DockerRelease, wait_for_data_planes},
    lab::Spec,
    manual::Page,
};

/// A [`Page`] with the section "Create the cluster".
#[derive(Debug)]
pub struct QuickStart(Page);

impl QuickStart {
    pub fn read(name: &str) -> Self {
        Self(Page::read(&format!("quick-start/{name}.md")))
    }

    /// Starts the agents of the nodes 1 and 2, and creates their cluster as the page does.
    pub fn create_cluster(&self, cluster: &mut Cluster) -> Result<()> {
        for node in [1, 2] {
            cluster.agent_mut(node)?.start()?;
        }
        self.follow("Create the cluster", cluster, None)
    }

    /// Like [`DockerHosts::with_cluster`], but creates the cluster as the page does.
    pub fn create_docker_cluster(&self, spec: Spec) -> Result<(Cluster, DockerHosts)> {
        let mut cluster = Cluster::new(spec)?;
        let mut hosts = DockerHosts::new(&mut cluster, &[DockerRelease::Newest])?;
        self.create_cluster(&mut cluster)?;
        for node in 3..=u32::try_from(cluster.agents.len())? {
            cluster.agent_mut(node)?.start()?;
            cluster.join(node, 1, "worker")?;
        }
        for node in &cluster.lab.nodes {
            hosts.start(node.index, &[])?;
        }
        wait_for_data_planes(&cluster)?;
        Ok((cluster, hosts))
    }
}

impl Deref for QuickStart {
    type Target = Page;

    fn deref(&self) -> &Page {
        &self.0
    }
}

impl DerefMut for QuickStart {
    fn deref_mut(&mut self) -> &mut Page {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use super::QuickStart;

    #[test]
    fn every_quick_start_has_at_most_400_words() {
        for name in ["compose", "hosts", "kubernetes", "swarm"] {
            let words = QuickStart::read(name).text().split_whitespace().count();
            assert!(words <= 400, "{name}.md has {words} words");
        }
    }
}
