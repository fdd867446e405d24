//! Translates the policies that select local endpoints into rules, queries and blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
};

use overlay_ebpf::abi::{self, PolicyRuleKey, Vni};
use overlay_policy::{
    Identity, NetworkPolicy, PolicyDirection, PolicyId, PolicyRule, PolicySet, PortMatch,
};

use super::{
    blocks::{BlockGroups, PolicyBlocks},
    classes::Classes,
    id::{self, Kind},
    query::{PortNames, Queries, Query},
    rule_set::{NETWORK_POLICY_ORDER, PortPrefix, Rule, RuleSet},
    selection::{Selected, Selection},
};

/// Maximum number of blocks in a rule that each get a selector of their own. Rules share such
/// selectors, but need an entry for each of them and each port.
const MAX_SEPARATE_BLOCKS: usize = 64;

#[derive(Debug, Default)]
pub struct Catalog {
    policies: BTreeMap<PolicyId, Translated>,
    pub queries: Queries,
    pub blocks: Vec<PolicyBlocks>,
}

impl Catalog {
    /// Translates the policies that are new or have changed, and drops those that are unused.
    pub fn update(&mut self, selection: &Selection, set: &PolicySet) {
        let mut used: BTreeMap<&PolicyId, BTreeSet<Vni>> = BTreeMap::new();
        for ((vni, _), selected) in &selection.endpoints {
            for id in &selected.policies {
                used.entry(id).or_default().insert(*vni);
            }
        }
        let (mut previous, mut queries) = (mem::take(&mut self.policies), Vec::new());
        self.blocks.clear();
        for (id, networks) in used {
            let source = &set.policies[id];
            let kept = previous.remove(id).filter(|it| it.source == *source);
            let policy = kept.unwrap_or_else(|| Translated::new(&id.namespace, source));
            for vni in networks {
                queries.extend((policy.queries.iter()).map(|it| ((vni, it.id), Arc::clone(it))));
                if !policy.blocks.is_empty() {
                    self.blocks.push(PolicyBlocks {
                        vni,
                        policy: id.clone(),
                        blocks: Arc::clone(&policy.blocks),
                    });
                }
            }
            self.policies.insert(id.clone(), policy);
        }
        self.queries = queries.into_iter().collect();
    }

    /// Builds the egress rules for named ports from the numbers that the destinations use. Returns
    /// the policies whose rules have changed.
    pub fn resolve_named_ports(&mut self, classes: &Classes) -> BTreeSet<PolicyId> {
        let mut changed = BTreeSet::new();
        for (id, policy) in &mut self.policies {
            let ports = policy
                .named_egress
                .iter()
                .flat_map(|query| classes.ports_of(*query));
            let rules = ports.map(|it| {
                allow(
                    [it.selector()],
                    [PortPrefix::single(it.protocol, it.number)],
                )
            });
            let rules: Vec<_> = rules.collect();
            if rules != policy.resolved_egress {
                policy.resolved_egress = rules;
                changed.insert(id.clone());
            }
        }
        changed
    }

    /// Returns an endpoint's rules, or `None` if it is not isolated in that direction.
    pub fn rule_set(&self, selected: &Selected, direction: PolicyDirection) -> Option<RuleSet> {
        if !selected.is_isolated(direction) {
            return None;
        }
        let mut rules = Vec::new();
        if let Some(identity) = &selected.identity {
            for id in &selected.policies {
                self.policies[id].append_rules(identity, direction, &mut rules);
            }
        }
        Some(RuleSet::new(rules))
    }

    /// Returns the policy that needs the most entries in an endpoint's [rules](Self::rule_set).
    pub fn largest_policy(
        &self,
        selected: &Selected,
        direction: PolicyDirection,
    ) -> Option<PolicyId> {
        let identity = selected.identity.as_deref()?;
        let largest = selected.policies.iter().max_by_key(|id| {
            let mut rules = Vec::new();
            self.policies[*id].append_rules(identity, direction, &mut rules);
            RuleSet::new(rules).size
        });
        largest.cloned()
    }

    /// Returns the policy of network `vni` whose rules refer to the most of `selectors`.
    pub fn main_user(&self, vni: Vni, selectors: &BTreeSet<u64>) -> Option<PolicyId> {
        let policies = self.policies.iter().filter(|(id, _)| id.applies_to(vni));
        let main = policies.max_by_key(|(_, policy)| {
            let rules = [&policy.ingress, &policy.egress, &policy.resolved_egress];
            let used = rules.into_iter().flatten().flat_map(Rule::selectors);
            BTreeSet::from_iter(used.filter(|it| selectors.contains(*it))).len()
        });
        main.map(|(id, _)| id.clone())
    }
}

/// One policy.
#[derive(Debug, Default)]
struct Translated {
    source: Arc<NetworkPolicy>,
    queries: Vec<Arc<Query>>,
    blocks: Arc<BlockGroups>,
    /// The ingress rules without their named ports.
    ingress: Vec<Rule>,
    /// The selectors and the port names of each ingress rule that has named ports.
    named_ingress: Vec<(Vec<u64>, PortNames)>,
    /// The egress rules without their named ports.
    egress: Vec<Rule>,
    /// The IDs of the queries for named egress ports.
    named_egress: BTreeSet<u64>,
    /// One rule for each number that those queries have found.
    resolved_egress: Vec<Rule>,
}

impl Translated {
    fn new(namespace: &str, source: &Arc<NetworkPolicy>) -> Self {
        let mut policy = Self {
            source: Arc::clone(source),
            ..Self::default()
        };
        for rule in source.ingress.iter().flatten() {
            policy.add_ingress(namespace, rule);
        }
        for rule in source.egress.iter().flatten() {
            policy.add_egress(namespace, rule);
        }
        policy
    }

    fn add_ingress(&mut self, namespace: &str, rule: &PolicyRule) {
        let (prefixes, names) = split_ports(rule);
        let selectors = self.add_peers(namespace, rule);
        self.ingress
            .push(allow(selectors.iter().copied(), prefixes));
        self.named_ingress
            .extend(names.map(|names| (selectors, names)));
    }

    fn add_egress(&mut self, namespace: &str, rule: &PolicyRule) {
        let (prefixes, names) = split_ports(rule);
        if !prefixes.is_empty() {
            let selectors = self.add_peers(namespace, rule);
            self.egress.push(allow(selectors, prefixes));
        }
        let Some(names) = names.map(Arc::new) else {
            return;
        };
        let peers = rule.peers.iter().map(|it| Query::new(namespace, it));
        for peer in peers.chain(rule.peers.is_empty().then(Query::default)) {
            let query = peer.with_port_names(&names);
            self.named_egress.insert(query.id);
            self.queries.push(Arc::new(query));
        }
    }

    /// Adds the queries and blocks for a rule's peers. Returns the IDs of their selectors.
    fn add_peers(&mut self, namespace: &str, rule: &PolicyRule) -> Vec<u64> {
        if rule.peers.is_empty() {
            return vec![PolicyRuleKey::ANY_PEER];
        }
        let (mut selectors, mut blocks) = (Vec::new(), BTreeMap::new());
        for query in rule.peers.iter().map(|it| Query::new(namespace, it)) {
            if let Some(block) = query.block() {
                blocks.insert(query.id, block.clone());
            } else {
                selectors.push(query.id);
                self.queries.push(Arc::new(query));
            }
        }
        let groups: BlockGroups = if blocks.len() > MAX_SEPARATE_BLOCKS {
            let id = id::from_numbers(Kind::BlockGroup, blocks.keys().copied());
            [(id, blocks.into_values().collect())].into()
        } else {
            let separate = |(id, block)| (id, BTreeSet::from([block]));
            blocks.into_iter().map(separate).collect()
        };
        selectors.extend(groups.keys());
        Arc::make_mut(&mut self.blocks).extend(groups);
        selectors
    }

    /// Appends the rules for a selected endpoint with this identity.
    fn append_rules(&self, identity: &Identity, direction: PolicyDirection, rules: &mut Vec<Rule>) {
        match direction {
            PolicyDirection::Ingress => {
                rules.extend_from_slice(&self.ingress);
                for (selectors, names) in &self.named_ingress {
                    let ports = names.resolve(identity);
                    let ports = ports.map(|it| PortPrefix::single(it.protocol.number(), it.port));
                    rules.push(allow(selectors.iter().copied(), ports));
                }
            }
            PolicyDirection::Egress => {
                rules.extend_from_slice(&self.egress);
                rules.extend_from_slice(&self.resolved_egress);
            }
        }
    }
}

fn allow(
    selectors: impl IntoIterator<Item = u64>,
    ports: impl IntoIterator<Item = PortPrefix>,
) -> Rule {
    Rule::new(
        NETWORK_POLICY_ORDER,
        abi::PolicyRule::ALLOW,
        selectors,
        ports,
    )
}

/// Returns the prefixes for a rule's port numbers, and its named ports if it has any.
fn split_ports(rule: &PolicyRule) -> (Vec<PortPrefix>, Option<PortNames>) {
    if rule.ports.is_empty() {
        return (vec![PortPrefix::ALL], None);
    }
    let (mut prefixes, mut names) = (Vec::new(), BTreeSet::new());
    for port in &rule.ports {
        let protocol = port.protocol.number();
        match &port.port {
            PortMatch::All => prefixes.extend(PortPrefix::covering(protocol, 0, u16::MAX)),
            PortMatch::Range(first, last) => {
                prefixes.extend(PortPrefix::covering(protocol, *first, *last))
            }
            PortMatch::Named(name) => {
                names.insert((name.clone(), port.protocol));
            }
        }
    }
    (prefixes, (!names.is_empty()).then(|| PortNames::new(names)))
}
