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
    ("cni_host::plugin", "plugin"),
    ("daemon", "daemon"),
    ("dataplane", "dataplane"),
    ("dns", "daemon::dns"),
    ("docker", "daemon::docker"),
    ("doctor", "doctor"),
    ("etcd", "daemon::etcd"),
    ("kernel", "kernel"),
    ("kubernetes", "daemon::kubernetes"),
    ("listener::http_server", "http_server"),
    ("listener::socket", "daemon::api::socket"),
    ("managers", "daemon::managers"),
    ("managers::store", "daemon::store"),
    ("reconciler", "reconciler"),
    ("runtime", "daemon::node"),
    ("runtime::listeners", "daemon::listeners"),
    ("storage", "state"),
    ("transport", "daemon"),
];

/// Single modules whose targets do not follow from [`TREES`].
#[rustfmt::skip]
const MODULES: &[(&str, &str)] = &[
    ("daemon::agent::exited_containers", "daemon::agent::ended"),
    ("daemon::agent::lifecycle", "daemon::agent"),
    ("daemon::agent::problems", "daemon::agent"),
    ("daemon::agent::resolvers", "daemon::agent::endpoints"),
    ("daemon::agent::roster", "daemon::kubernetes::node_sync"),
    ("daemon::agent::supervisor", "daemon::agent::keep_running"),
    ("daemon::metrics::collector", "daemon::agent::metrics"),
    ("docker::agent", "daemon::agent::engine_endpoints"),
    ("docker::id_store", "daemon::docker::known"),
    ("docker::network_sync", "daemon::docker::follow_networks"),
    ("docker::resync", "daemon::docker::lost"),
    ("kernel::cpu_load", "kernel::processors"),
    ("kernel::dns_redirect", "kernel::query_redirect"),
    ("kernel::gateway_table", "kernel::firewall::gateway"),
    ("kernel::netns_worker", "kernel::netns_visitor"),
    ("kernel::route_conflicts", "kernel::clashes"),
    ("kernel::underlay", "kernel::facts"),
    ("kernel::underlay::new_peers", "kernel::facts"),
    ("kubernetes::agent", "daemon::agent::orchestrator"),
    ("kubernetes::integration", "daemon::kubernetes"),
    ("reconciler", "daemon::node::applier"),
    ("reconciler::auditor", "daemon::node::applier::path"),
    ("reconciler::checks", "kernel::keeper"),
    ("reconciler::desired_saver", "daemon::node::applier::path"),
    ("reconciler::host_data_path", "daemon::node::applier::path"),
    ("reconciler::host_data_path::periodic", "daemon::node::applier::path"),
    ("reconciler::probe_netns", "kernel::probe_space"),
    ("runtime::attach", "daemon::node::attaching"),
    ("runtime::autolock", "daemon::agent::running"),
    ("runtime::key_sync", "daemon::node::tasks"),
    ("runtime::leases", "daemon::node::leasing"),
    ("runtime::machine", "daemon::node::shared"),
    ("runtime::manager", "daemon::agent::running"),
    ("runtime::node_files", "daemon::node::attaching"),
    ("runtime::outbox", "daemon::node::shared"),
    ("runtime::peer_sync", "daemon::node::tasks"),
    ("runtime::restored", "daemon::node"),
    ("runtime::role", "daemon::agent::running"),
    ("runtime::start", "daemon::agent::running"),
    ("runtime::views", "daemon::node::tasks"),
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
        let agent = Path::new(&env::var("CARGO_MANIFEST_DIR").unwrap()).join("..");
        let entries = [agent.clone(), agent.join("core")].map(|it| fs::read_dir(it).unwrap());
        let directories = entries.into_iter().flatten().map(|it| it.unwrap().path());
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
                "overlay_runtime::leases",
                Some("overlay_agent::daemon::node::leasing"),
            ),
            ("overlay_process", None),
            ("overlay_agent::daemon", None),
            ("openraft::core", None),
        ] {
            assert_eq!(stable_target(module).as_deref(), target, "{module}");
        }
    }
}
