//! Gives log events the targets that users name in `log.level` and `RUST_LOG`.
//!
//! `tracing` uses an event's module path as its target. Users' filters must keep working when code
//! moves, so two tables translate module paths to stable targets. Their module paths omit the prefix
//! `overlay_`, and their targets omit `overlay_agent::`.

use std::{collections::HashMap, sync::LazyLock};

use parking_lot::RwLock;
use tracing::{
    Metadata, Subscriber, callsite::Identifier, field::FieldSet, level_filters::LevelFilter,
    metadata::Kind, span, subscriber::Interest,
};
use tracing_subscriber::{Layer, layer::Context};

/// Modules that pass their target on to their submodules. The last matching row applies.
const TREES: &[(&str, &str)] = &[
    ("agent::command", "daemon::command"),
    ("api_server", "daemon::api"),
    ("cli", "cli"),
    ("cli::dataplane", "cli"),
    ("cni_host::plugin", "plugin"),
    ("dataplane", "dataplane"),
    ("dns", "daemon::dns"),
    ("docker", "daemon::docker"),
    ("doctor", "doctor"),
    ("etcd", "daemon::etcd"),
    ("firewall", "kernel"),
    ("firewall::foreign", "kernel::firewall::foreign"),
    ("handlers", "daemon"),
    ("handlers::agent::endpoint", "daemon::agent"),
    ("handlers::agent::recovery", "daemon::agent"),
    ("kernel", "kernel"),
    ("kernel::devices", "kernel"),
    ("kernel::netfilter", "kernel"),
    ("kernel::probes", "kernel"),
    ("kubernetes", "daemon::kubernetes"),
    ("kubernetes::cluster", "daemon::kubernetes"),
    ("kubernetes::endpoint", "daemon::kubernetes"),
    ("managers", "daemon::managers"),
    ("managers::store", "daemon::store"),
    ("node_runtime", "daemon::node"),
    ("node_runtime::cluster", "daemon::node"),
    ("node_runtime::endpoint", "daemon::node"),
    ("node_runtime::gossip::listeners", "daemon::listeners"),
    ("node_runtime::paths", "daemon::node"),
    ("node_runtime::service", "daemon::node"),
    ("node_runtime::status", "daemon::node"),
    ("reconciler", "reconciler"),
    ("server_sockets::http_server", "http_server"),
    ("server_sockets::socket", "daemon::api::socket"),
    ("storage", "state"),
    ("transport", "daemon"),
];

/// Single modules whose targets do not follow from [`TREES`].
#[rustfmt::skip]
const MODULES: &[(&str, &str)] = &[
    ("docker::agent", "daemon::agent::engine_endpoints"),
    ("docker::id_store", "daemon::docker::known"),
    ("docker::network_sync", "daemon::docker::follow_networks"),
    ("docker::resync", "daemon::docker::lost"),
    ("handlers::agent::cluster::membership", "daemon::agent::membership"),
    ("handlers::agent::cluster::roster", "daemon::kubernetes::node_sync"),
    ("handlers::agent::dns::name_store", "daemon::agent::dns_name_store"),
    ("handlers::agent::dns::resolvers", "daemon::agent::endpoints"),
    ("handlers::agent::endpoint::api", "daemon::agent::endpoints"),
    ("handlers::agent::endpoint::exited_containers", "daemon::agent::ended"),
    ("handlers::agent::node::lifecycle", "daemon::agent"),
    ("handlers::agent::node::supervisor", "daemon::agent::keep_running"),
    ("handlers::agent::recovery::executor", "daemon::agent::backup"),
    ("handlers::agent::status::overview::sampler", "daemon::agent::overview::sampler"),
    ("handlers::agent::status::problems", "daemon::agent"),
    ("handlers::metrics::collector", "daemon::agent::metrics"),
    ("kernel::counters::cpu_load", "kernel::processors"),
    ("kernel::namespaces::dns_redirect", "kernel::query_redirect"),
    ("kernel::namespaces::netns_worker", "kernel::netns_visitor"),
    ("kernel::netfilter::gateway_table", "kernel::firewall::gateway"),
    ("kernel::routing::route_conflicts", "kernel::clashes"),
    ("kernel::underlay", "kernel::facts"),
    ("kernel::underlay::new_peers", "kernel::facts"),
    ("kubernetes::agent", "daemon::agent::orchestrator"),
    ("kubernetes::integration", "daemon::kubernetes"),
    ("kubernetes::network::replace_network", "daemon::kubernetes::replace_network"),
    ("node_runtime::cluster::autolock", "daemon::agent::running"),
    ("node_runtime::cluster::manager", "daemon::agent::running"),
    ("node_runtime::cluster::role", "daemon::agent::running"),
    ("node_runtime::cluster::views", "daemon::node::tasks"),
    ("node_runtime::endpoint::attach", "daemon::node::attaching"),
    ("node_runtime::endpoint::leases", "daemon::node::leasing"),
    ("node_runtime::gossip::outbox", "daemon::node::shared"),
    ("node_runtime::gossip::peer_sync", "daemon::node::tasks"),
    ("node_runtime::key_rotation::handover", "daemon::node::handover"),
    ("node_runtime::key_rotation::key_sync", "daemon::node::tasks"),
    ("node_runtime::machine", "daemon::node::shared"),
    ("node_runtime::node_files", "daemon::node::attaching"),
    ("node_runtime::restored", "daemon::node"),
    ("node_runtime::start", "daemon::agent::running"),
    ("reconciler", "daemon::node::applier"),
    ("reconciler::auditor", "daemon::node::applier::path"),
    ("reconciler::checks", "kernel::keeper"),
    ("reconciler::desired_saver", "daemon::node::applier::path"),
    ("reconciler::host_data_path", "daemon::node::applier::path"),
    ("reconciler::host_data_path::periodic", "daemon::node::applier::path"),
    ("reconciler::probe_netns", "kernel::probe_space"),
    ("transport::control::request_handler", "daemon::control::desk"),
];

/// Returns the stable target of a module, or `None` if the module path is already the target.
fn stable_target(module: &str) -> Option<String> {
    let module = module.strip_prefix("overlay_")?;
    let exact = MODULES.iter().find(|(it, _)| *it == module);
    let (target, rest) = exact.map(|(_, target)| (target, "")).or_else(|| {
        TREES.iter().rev().find_map(|(root, target)| {
            let rest = module.strip_prefix(root)?;
            (rest.is_empty() || rest.starts_with("::")).then_some((target, rest))
        })
    })?;
    Some(format!("overlay_agent::{target}{rest}"))
}

/// Returns a copy of `metadata` that has the stable target, or `None` if the target stays the same.
///
/// `tracing` needs metadata that lives forever, so one copy is leaked for each call site.
pub(crate) fn translate(metadata: &Metadata<'_>) -> Option<&'static Metadata<'static>> {
    type Copies = HashMap<Identifier, Option<&'static Metadata<'static>>>;
    static COPIES: LazyLock<RwLock<Copies>> = LazyLock::new(RwLock::default);

    if !metadata.target().starts_with("overlay_") {
        return None;
    }
    if let Some(copy) = COPIES.read().get(&metadata.callsite()) {
        return *copy;
    }
    let leak = |text: &str| &*text.to_owned().leak();
    let copy = stable_target(metadata.target()).map(|target| {
        let fields = Vec::from_iter(metadata.fields().iter().map(|it| it.name()));
        &*Box::leak(Box::new(Metadata::new(
            metadata.name(),
            target.leak(),
            *metadata.level(),
            metadata.file().map(leak),
            metadata.line(),
            metadata.module_path().map(leak),
            FieldSet::new(fields.leak(), metadata.callsite()),
            if metadata.is_span() {
                Kind::SPAN
            } else {
                Kind::EVENT
            },
        )))
    });
    COPIES.write().insert(metadata.callsite(), copy);
    copy
}

/// Wraps a filter, so that it matches the stable targets.
pub struct TargetFilter<L>(pub L);

impl<S: Subscriber, L: Layer<S>> Layer<S> for TargetFilter<L> {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        self.0
            .register_callsite(translate(metadata).unwrap_or(metadata))
    }

    fn enabled(&self, metadata: &Metadata<'_>, context: Context<'_, S>) -> bool {
        self.0
            .enabled(translate(metadata).unwrap_or(metadata), context)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.0.max_level_hint()
    }

    fn on_new_span(&self, span: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        self.0.on_new_span(span, id, context);
    }

    fn on_enter(&self, id: &span::Id, context: Context<'_, S>) {
        self.0.on_enter(id, context);
    }

    fn on_exit(&self, id: &span::Id, context: Context<'_, S>) {
        self.0.on_exit(id, context);
    }

    fn on_close(&self, id: span::Id, context: Context<'_, S>) {
        self.0.on_close(id, context);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        env, fs,
        path::{Path, PathBuf},
    };

    use super::*;

    /// Returns the directory of each crate in `overlay-agent`, with the crate's name after `overlay_`.
    fn crates() -> Vec<(String, PathBuf)> {
        let agent = Path::new(&env::var("CARGO_MANIFEST_DIR").unwrap()).join("../..");
        let list = |it: &Path| {
            fs::read_dir(it)
                .into_iter()
                .flatten()
                .map(|it| it.unwrap().path())
        };
        let directories = list(&agent).flat_map(|it| list(&it).chain([it]));
        let named = directories
            .filter(|it| it.join("Cargo.toml").exists())
            .map(|it| {
                (
                    it.file_name().unwrap().to_str().unwrap().replace('-', "_"),
                    it,
                )
            });
        named.chain([("agent".to_owned(), agent)]).collect()
    }

    /// Collects the paths of the modules in `path` and below, and whether each of them logs.
    fn collect_modules(path: &Path, module: &str, modules: &mut HashMap<String, bool>) {
        for entry in fs::read_dir(path).unwrap() {
            let path = entry.unwrap().path();
            let module = match path.file_stem().unwrap().to_str().unwrap() {
                "lib" | "mod" => module.to_owned(),
                name => format!("{module}::{name}"),
            };
            if path.is_dir() {
                collect_modules(&path, &module, modules);
            } else if path.extension().is_some_and(|it| it == "rs") {
                let text = fs::read_to_string(path).unwrap();
                let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                let macros = ["trace!(", "debug!(", "info!(", "warn!(", "error!("];
                modules.insert(module, macros.iter().any(|it| product.contains(it)));
            }
        }
    }

    #[test]
    fn tables_cover_the_modules_that_log_and_name_no_missing_module() {
        let mut modules = HashMap::new();
        for (name, directory) in crates() {
            collect_modules(&directory.join("src"), &name, &mut modules);
        }
        for (module, _) in TREES.iter().chain(MODULES) {
            assert!(modules.contains_key(*module), "{module} does not exist");
        }
        for (module, _) in modules.iter().filter(|(_, logs)| **logs) {
            let module = format!("overlay_{module}");
            let target = stable_target(&module).unwrap_or(module);
            assert!(
                target.starts_with("overlay_agent::"),
                "add {target} to TREES"
            );
        }
    }

    #[test]
    fn modules_have_the_targets_of_release_0_5() {
        for (module, target) in [
            (
                "overlay_kernel::xfrm::socket",
                Some("overlay_agent::kernel::xfrm::socket"),
            ),
            (
                "overlay_managers::leader",
                Some("overlay_agent::daemon::managers::leader"),
            ),
            (
                "overlay_managers::store::seal",
                Some("overlay_agent::daemon::store::seal"),
            ),
            (
                "overlay_node_runtime::endpoint::leases",
                Some("overlay_agent::daemon::node::leasing"),
            ),
            ("overlay_subprocess", None),
            ("overlay_agent::daemon", None),
            ("openraft::core", None),
        ] {
            assert_eq!(stable_target(module).as_deref(), target, "{module}");
        }
    }
}
