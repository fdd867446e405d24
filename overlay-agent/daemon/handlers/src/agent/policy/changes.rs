//! Turns requests to change policies and modes into row writes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use overlay_api::{
    ApiError, Code,
    policy::{PolicyChange, PolicyChanges, PolicyFile},
};
use overlay_cluster::{
    replicated::command::Command,
    rows::{
        RowValue as _,
        log::{RowWrite, Rows},
    },
};
use overlay_diagnostics::policy_report::selection::count_selected;
use overlay_ebpf::abi::Vni;
use overlay_gossip::record::is_dns_label;
use overlay_manifests::{MAX_FILE_BYTES, parse_file};
use overlay_policy::{
    Identity, NetworkPolicy, PolicyId, PolicyMode, PolicyPeer, PolicySource, RuleAction,
    identity::NAMESPACE_LABEL,
    nodes::HOSTNAME_LABEL,
    row::{PolicyRow, PolicyWrite, stored_mode},
    set::{full_policy_name, missing_policy_remedy, split_policy_name},
};
use overlay_primitives::text::{name_list, visible::escape_line};

use super::catalog::Catalog;

/// Maximum number of policies or networks that a warning lists.
const MAX_LISTED: usize = 10;

/// Validates the policies in `files`, and returns the write that stores all of them.
pub(super) fn plan_apply(
    catalog: &Catalog,
    files: &[PolicyFile],
    network: Option<Vni>,
    identities: impl FnOnce() -> Vec<(Vni, Arc<Identity>)>,
) -> Result<(RowWrite, PolicyChanges), ApiError> {
    if files.iter().map(|it| it.text.len()).sum::<usize>() > MAX_FILE_BYTES {
        let message = format!("the policy files have more than {MAX_FILE_BYTES} bytes in total");
        return Err(ApiError::new(
            Code::TooLarge,
            message,
            "apply them in parts",
        ));
    }
    let mut write = PolicyWrite::new(&catalog.rows);
    let (mut policies, mut changes, mut locations) = (Vec::new(), Vec::new(), BTreeMap::new());
    for file in files {
        let name = escape_line(&file.name);
        // YAML aliases let a short file define large policies, so the remaining files are not parsed.
        if write.values_len() > Command::MAX_LEN {
            let message = format!(
                "the policies in the files before {name} take more than {} bytes in the cluster \
                 state, which is the limit for one command",
                Command::MAX_LEN
            );
            return Err(ApiError::new(
                Code::TooLarge,
                message,
                "apply the files in parts",
            ));
        }
        let documents = parse_file(file.text.as_bytes())
            .map_err(|error| ApiError::bad_request(&format_args!("{name}: {error}")))?;
        for document in documents {
            let location = format!("{name}: line {}", document.line);
            let id = PolicyId {
                namespace: document.namespace.into(),
                name: document.name.into(),
                network,
                source: PolicySource::Cluster,
            };
            if let Some(first) = locations.insert(id.clone(), location.clone()) {
                let message = format!("{location}: policy {id} is already defined ({first})");
                return Err(ApiError::new(
                    Code::BadRequest,
                    message,
                    "rename one of the two",
                ));
            }
            check_node_selectors(&document.policy, &location)?;
            let action = (write.set_policy(&id, &document.policy))
                .map_err(|error| ApiError::bad_request(&format_args!("{location}: {error}")))?;
            let policy = id.to_string();
            changes.push(PolicyChange { policy, action });
            policies.push((id, document.policy));
        }
    }
    if policies.is_empty() {
        let (message, remedy) = ("the files contain no policy", "check the file names");
        return Err(ApiError::new(Code::BadRequest, message, remedy));
    }
    let write = check_size(write.finish())?;
    let warnings = warnings(catalog, &policies, &identities());
    Ok((write, PolicyChanges { changes, warnings }))
}

/// Refuses a `nodes` peer that tests a label which no member has, because a denial would then match
/// nothing.
fn check_node_selectors(policy: &NetworkPolicy, location: &str) -> Result<(), ApiError> {
    let mut requirements = policy.node_selectors().flat_map(|it| &it.0);
    let Some(unknown) = requirements.find(|it| it.key != HOSTNAME_LABEL) else {
        return Ok(());
    };
    Err(ApiError::new(
        Code::BadRequest,
        format!(
            "{location}: a `nodes` peer tests the label {}, but the policies of this command see \
             only the nodes' names",
            escape_line(&unknown.key)
        ),
        format!("select nodes by the label {HOSTNAME_LABEL}, or list them under `networks`"),
    ))
}

/// Whether a policy denies all IPv4 addresses, and says nothing about IPv6.
fn forgets_ipv6(policy: &NetworkPolicy) -> bool {
    let denials = policy
        .egress
        .iter()
        .flatten()
        .filter(|it| it.action == RuleAction::Deny);
    let blocks = denials
        .flat_map(|it| &it.peers)
        .filter_map(|peer| match peer {
            PolicyPeer::Block(block) if block.cidr.prefix_len() == 0 => {
                Some(block.cidr.addr().is_ipv4())
            }
            _ => None,
        });
    BTreeSet::from_iter(blocks) == BTreeSet::from([true])
}

/// Fails if the write does not fit in one Raft command, which is the unit of atomicity.
fn check_size(write: RowWrite) -> Result<RowWrite, ApiError> {
    let len = Command::WriteRows(write.clone()).encode().len();
    if len <= Command::MAX_LEN {
        return Ok(write);
    }
    let keys = write.rows.keys();
    let count = keys.filter(|it| it.kind == PolicyRow::KIND).count();
    Err(ApiError::new(
        Code::TooLarge,
        format!(
            "cannot change {count} policies in one step: they take {len} bytes in the cluster \
             state, and the limit is {}",
            Command::MAX_LEN
        ),
        format!(
            "change at most about {} of them with each command",
            count * Command::MAX_LEN / len
        ),
    ))
}

fn warnings(
    catalog: &Catalog,
    policies: &[(PolicyId, NetworkPolicy)],
    endpoints: &[(Vni, Arc<Identity>)],
) -> Vec<String> {
    let policies: Vec<(&PolicyId, &NetworkPolicy)> =
        policies.iter().map(|it| (&it.0, &it.1)).collect();
    let (mut unused, mut audited) = (Vec::new(), BTreeSet::new());
    for ((id, _), count) in policies
        .iter()
        .zip(count_selected(&catalog.set, &policies, endpoints))
    {
        if count == 0 && catalog.knows_endpoints_of(id) {
            unused.push(id.to_string());
        }
        audited.extend(catalog.audit_networks(id));
    }
    let mut warnings = Vec::new();
    let open = policies
        .iter()
        .filter(|it| catalog.has_ipv6(it.0) && forgets_ipv6(it.1));
    warnings.extend(open.take(MAX_LISTED).map(|(id, _)| {
        format!(
            "policy {id} denies 0.0.0.0/0, but not IPv6 destinations: add ::/0 to its `networks`"
        )
    }));
    if !unused.is_empty() {
        let (noun, verb) = match unused.len() {
            1 => ("policy", "selects"),
            _ => ("policies", "select"),
        };
        warnings.push(format!(
            "{noun} {} {verb} no endpoint at present: a NetworkPolicy selects endpoints only \
             in its own namespace, and a container that is not a pod is in the namespace `default` unless it \
             has the label `{NAMESPACE_LABEL}`",
            name_list::abbreviate(&unused, MAX_LISTED)
        ));
    }
    if !audited.is_empty() {
        warnings.push(format!(
            "denied connections still pass in {}, because of audit mode: run `overlay policy mode` \
             to list the modes",
            name_list::abbreviate(&Vec::from_iter(audited), MAX_LISTED)
        ));
    }
    warnings
}

/// Returns the write that removes all of the named policies.
pub(super) fn plan_removal(
    catalog: &Catalog,
    names: &[String],
    network: Option<Vni>,
) -> Result<(RowWrite, PolicyChanges), ApiError> {
    let (mut write, mut result) = (PolicyWrite::new(&catalog.rows), PolicyChanges::default());
    let mut removed = BTreeSet::new();
    for name in names {
        let id = find_stored(catalog, name, network)?;
        if removed.insert(id) {
            let (policy, action) = (id.to_string(), write.remove_policy(id));
            result.changes.push(PolicyChange { policy, action });
        }
    }
    Ok((check_size(write.finish())?, result))
}

/// Finds the stored policy `[NAMESPACE/]NAME`. Without `network`, this is the policy for all
/// networks, or else the only one with that name.
fn find_stored<'a>(
    catalog: &'a Catalog,
    text: &str,
    network: Option<Vni>,
) -> Result<&'a PolicyId, ApiError> {
    let (namespace, name) = split_policy_name(text);
    let first = PolicyId {
        namespace: namespace.into(),
        name: name.into(),
        network: None,
        source: PolicySource::Cluster,
    };
    let named = catalog.set.policies.range(first..).map(|(id, _)| id);
    let (stored, kubernetes): (Vec<&PolicyId>, Vec<&PolicyId>) = named
        .take_while(|id| id.namespace == namespace && id.name == name)
        .partition(|id| id.source == PolicySource::Cluster);
    if let Some(exact) = stored.iter().copied().find(|id| id.network == network) {
        return Ok(exact);
    }
    let policy = escape_line(&full_policy_name(namespace, name)).into_owned();
    let scopes = stored.iter().map(|id| match id.network {
        Some(vni) => format!("network {}", catalog.network_name(vni)),
        None => "all networks".to_owned(),
    });
    let scopes = name_list::abbreviate(&Vec::from_iter(scopes), MAX_LISTED);
    match stored[..] {
        [only] if network.is_none() => Ok(only),
        [] if kubernetes.is_empty() => Err(ApiError::new(
            Code::NotFound,
            format!("policy {policy} does not exist"),
            missing_policy_remedy(
                (catalog.set.cluster_wide().any(|it| it.0.name == name)).then_some(name),
            ),
        )),
        [] => Err(ApiError::new(
            Code::Conflict,
            format!("cannot remove policy {policy}, because Kubernetes manages it"),
            match namespace {
                "" => format!("run `kubectl delete clusternetworkpolicy {name}` instead"),
                _ => format!("run `kubectl -n {namespace} delete networkpolicy {name}` instead"),
            },
        )),
        _ => Err(ApiError::new(
            Code::Conflict,
            format!("policy {policy} was applied for {scopes}"),
            "specify the same `--network` as for `overlay policy apply`",
        )),
    }
}

/// Refuses to remove the mode of `network`, or of all networks, if it is the only stored mode of the
/// pod network `pods`. A pod network without a stored mode is in audit mode.
pub(super) fn check_unset(
    catalog: &Catalog,
    network: Option<Vni>,
    pods: Vni,
) -> Result<(), ApiError> {
    let scopes = [None, Some(pods)].into_iter();
    let stored = scopes.filter(|it| stored_mode(&catalog.rows, *it, None).is_some());
    if !stored.eq([network]) {
        return Ok(());
    }
    let name = catalog.network_name(pods);
    let other = match network {
        Some(_) => "for all networks with `overlay policy mode enforce`".to_owned(),
        None => format!("for that network with `overlay policy mode enforce --network {name}`"),
    };
    Err(ApiError::new(
        Code::BadRequest,
        format!(
            "cannot unset the only mode that is stored for the pod network {name}, because that \
             network would fall back to audit mode"
        ),
        format!("replace --unset with `enforce` or `audit`, or first store a mode {other}"),
    ))
}

/// Returns the write that stores a mode, or that removes it if `mode` is `None`.
pub(super) fn plan_mode(
    rows: &Rows,
    network: Option<Vni>,
    namespace: Option<&str>,
    mode: Option<PolicyMode>,
) -> Result<RowWrite, ApiError> {
    if let Some(namespace) = namespace
        && (!is_dns_label(namespace, b"-") || namespace.bytes().any(|it| it.is_ascii_uppercase()))
    {
        return Err(ApiError::new(
            Code::BadRequest,
            format!("`{}` is not a valid namespace", escape_line(namespace)),
            "use 1 to 63 lower-case letters, digits and `-`, with no `-` at either end",
        ));
    }
    let mut write = PolicyWrite::new(rows);
    write.set_mode(network, namespace, mode);
    Ok(write.finish())
}
