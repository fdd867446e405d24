//! Collects one node's files for a support bundle.
//!
//! Only the sources that are listed here enter a bundle, and none of them contains a key. In
//! particular, no file of the state directory is copied.

use std::{fs, sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use overlay_api::{ApiError, diagnostics::Diagnostics, event::EventQuery, network::Network};
use overlay_config::Config;
use overlay_diagnostics::{overview::DiagnosticRequest, redaction::Redactor};
use overlay_kernel::probes::probe_thread::run_on_named_thread;
use overlay_node_runtime::api_errors as errors;
use overlay_reconciler::kernel_report;
use overlay_storage::Directories;
use parking_lot::Mutex;
use serde::Serialize;

use super::to_value;
use crate::{
    agent::{
        cluster::nodes::find_node,
        endpoint::listing::list_endpoints,
        key_rotation::KeyApi,
        node::current_node::CurrentNode,
        status::{StatusReporter, overview::OverviewClient},
    },
    recent_log,
};

const COLLECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of all files in bytes. Escaping can double it, and a response has at most 4 MiB.
const MAX_BYTES: usize = 1900 * 1024;
/// The kernel's own files that a bundle includes, below `/proc`.
const PROC_FILES: [&str; 7] = [
    "version",
    "thread-self/net/dev",
    "thread-self/net/route",
    "thread-self/net/ipv6_route",
    "thread-self/net/snmp",
    "thread-self/net/softnet_stat",
    "thread-self/net/xfrm_stat",
];

/// Handles the API call for the files of any node.
pub struct BundleApi {
    pub(in crate::agent) cluster: OverviewClient,
}

impl BundleApi {
    pub(in crate::agent) async fn node_diagnostics(
        &self,
        node: String,
    ) -> Result<Diagnostics, ApiError> {
        let node = find_node(&*self.cluster.current.runtime()?, &node)?;
        self.cluster
            .query_node(node.id, DiagnosticRequest::Bundle, COLLECT_TIMEOUT)
            .await
    }
}

pub struct BundleCollector {
    current: Arc<CurrentNode>,
    status: Arc<StatusReporter>,
    directories: Directories,
    config: Mutex<Config>,
}

impl BundleCollector {
    pub(in crate::agent) fn new(
        current: Arc<CurrentNode>,
        status: Arc<StatusReporter>,
        directories: Directories,
    ) -> Self {
        Self {
            current,
            status,
            directories,
            config: Mutex::default(),
        }
    }

    pub(in crate::agent) fn set_config(&self, config: &Config) {
        *self.config.lock() = config.clone();
    }

    pub(in crate::agent) async fn diagnostics(&self) -> Result<Diagnostics, ApiError> {
        let mut files = Files::default();
        if let Ok(runtime) = self.current.runtime() {
            // The log and the problems may quote any of these labels.
            let view = runtime.view();
            files.1.learn(&serde_json::json!({
                "labels": view.labels,
                "networks": Vec::from_iter(view.networks.values().map(Network::from)),
                "endpoints": list_endpoints(&runtime, None, false),
            }));
        }
        files.add_json("status.json", self.status.status().await);
        let config = self.config.lock().clone();
        files.add(
            "config.toml",
            toml::to_string(&config).map_err(|it| errors::internal(&it)),
        );
        files.add("agent.log", Ok(recent_log::text()));
        files.add("kernel.txt", Ok(read_proc_files()));
        if let Ok(runtime) = self.current.runtime() {
            files.add_json(
                "keys.json",
                KeyApi {
                    runtime: runtime.clone(),
                }
                .keys(),
            );
            files.add_json("peers.json", self.status.peers());
            files.add_json("endpoints.json", Ok(list_endpoints(&runtime, None, false)));
        }
        if let Ok(events) = self.status.events(EventQuery::default()) {
            files.add_json("events.json", Ok(events.collect::<Vec<_>>().await));
        }
        // The scan makes blocking system calls.
        let directories = self.directories.clone();
        let report = run_on_named_thread("bundle", || kernel_report::read(directories)).await;
        let report = report.map_err(anyhow::Error::from).and_then(|it| it);
        files.add_json(
            "dataplane.json",
            report.map_err(|it| errors::internal(&format_args!("{it:#}"))),
        );
        Ok(files.0)
    }
}

#[derive(Default)]
struct Files(Diagnostics, Redactor);

impl Files {
    fn add_json(&mut self, name: &str, content: Result<impl Serialize, ApiError>) {
        let text = content.and_then(to_value).map(|it| self.1.json(it));
        self.insert(name, text);
    }

    fn add(&mut self, name: &str, content: Result<String, ApiError>) {
        let malformed = || errors::internal(&"the file cannot be redacted");
        let text = content.and_then(|it| self.1.file(name, &it).ok_or_else(malformed));
        self.insert(name, text);
    }

    /// Adds a redacted file. It may use three quarters of the remaining space, so that the next ones
    /// fit too.
    fn insert(&mut self, name: &str, content: Result<String, ApiError>) {
        let Diagnostics { files, errors } = &mut self.0;
        let mut text = match content {
            Ok(text) => text,
            Err(error) => {
                return errors.push(self.1.message(&format!("{name} is missing: {error}")));
            }
        };
        let limit = (MAX_BYTES - files.values().map(String::len).sum::<usize>()) * 3 / 4;
        if text.len() > limit {
            errors.push(format!(
                "{name} is truncated from {} to {limit} bytes",
                text.len()
            ));
            text.truncate(text.floor_char_boundary(limit));
        }
        files.insert(name.to_owned(), text);
    }
}

fn read_proc_files() -> String {
    let section = |name: &&str| {
        let text = fs::read_to_string(format!("/proc/{name}"));
        format!(
            "==> /proc/{name} <==\n{}\n",
            text.unwrap_or_else(|error| format!("{error}\n"))
        )
    };
    PROC_FILES.iter().map(section).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_files_are_truncated_and_reported_and_later_files_still_fit() {
        let mut files = Files::default();
        for name in ["a", "b"] {
            files.insert(name, Ok("é\"".repeat(MAX_BYTES / 2)));
        }
        files.add("c.log", Ok("token OVL1-W-ABC".into()));
        assert_eq!(files.0.files["c.log"], "token [redacted]");
        assert_eq!(files.0.errors.len(), 2);
        assert!(serde_json::to_vec(&files.0).unwrap().len() < 4 << 20);
    }
}
