//! The whole contents of a table, how two versions of them differ, and the changes that turn one
//! into the other.

use std::collections::{BTreeMap, BTreeSet};

use overlay_primitives::text::visible::escape_line;

use super::{
    batch::{Batch, Position},
    builder::RuleBuilder,
    expression::{Comparison, Expression, SetReference},
    object::{BaseChain, Chain, Flowtable, Rule, TableId},
    set::Set,
};

/// The objects of one table, without the values of its counters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableContents {
    pub flags: u32,
    /// Each chain with its rules. Anonymous sets are stored in those rules.
    pub chains: Vec<(Chain, Vec<Rule>)>,
    pub sets: BTreeMap<String, Set>,
    /// The names of the stateful objects. They are created as counters.
    pub counters: BTreeSet<String>,
    pub flowtables: Vec<Flowtable>,
}

impl TableContents {
    pub fn add_chain(
        &mut self,
        name: &str,
        base: Option<BaseChain>,
        rules: impl IntoIterator<Item = RuleBuilder>,
    ) {
        let rules = rules.into_iter().map(|rule| rule.build(name)).collect();
        let name = name.to_owned();
        self.chains.push((Chain { name, base }, rules));
    }

    pub fn add_set(&mut self, set: Set) {
        self.sets.insert(set.name.clone(), set);
    }

    /// Adds a rule that the kernel has reported, in the form in which [`RuleBuilder`] builds it.
    /// The rule's chain and sets must have been added before.
    pub fn add_decoded_rule(&mut self, mut rule: Rule) {
        for mut expression in std::mem::take(&mut rule.expressions) {
            if let Expression::Lookup { set: reference, .. } = &mut expression
                && let SetReference::Named(name) = &*reference
                && (self.sets.get(name)).is_some_and(|set| set.flags & Set::ANONYMOUS != 0)
                && let Some(mut set) = self.sets.remove(name)
            {
                set.name.clear();
                *reference = SetReference::Anonymous(Box::new(set));
            }
            match expression {
                // Older releases of `nft` generate two comparisons for a range.
                Expression::Range {
                    from,
                    first,
                    last,
                    is_inverted: false,
                } => {
                    let limits = [(Comparison::AT_LEAST, first), (Comparison::AT_MOST, last)];
                    let compare = |(comparison, value)| Expression::Compare {
                        from,
                        comparison,
                        value,
                    };
                    rule.expressions.extend(limits.map(compare));
                }
                // Newer releases of `nft` test only one byte of the result of `fib … missing`.
                Expression::Compare {
                    from,
                    comparison,
                    value,
                } if value == [0]
                    && matches!(rule.expressions.last(), Some(Expression::Fib { .. })) =>
                {
                    let value = vec![0; 4];
                    rule.expressions.push(Expression::Compare {
                        from,
                        comparison,
                        value,
                    });
                }
                other => rule.expressions.push(other),
            }
        }
        let mut chains = self.chains.iter_mut();
        if let Some((_, rules)) = chains.find(|(chain, _)| chain.name == rule.chain) {
            rules.push(rule);
        }
    }

    pub fn chain(&self, name: &str) -> Option<&(Chain, Vec<Rule>)> {
        self.chains.iter().find(|(chain, _)| chain.name == name)
    }

    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.chains.iter().flat_map(|(_, rules)| rules)
    }

    /// Describes the first deviation from `expected`, as a predicate whose subject is the table.
    /// Handles and the order of chains do not count.
    pub fn difference(&self, expected: &Self) -> Option<String> {
        let in_sets = || {
            difference(
                "set",
                self.sets.iter().collect(),
                expected.sets.iter().collect(),
            )
        };
        let in_rules = || {
            let mut chains = expected.chains.iter();
            chains.find_map(|(chain, rules)| rule_difference(&self.chain(&chain.name)?.1, rules))
        };
        let in_counters = || {
            let [found, wanted] =
                [self, expected].map(|it| it.counters.iter().map(|it| (it, ())).collect());
            difference("counter", found, wanted)
        };
        self.structural_difference(expected)
            .or_else(in_counters)
            .or_else(in_sets)
            .or_else(in_rules)
    }

    /// Like [`Self::difference`], but ignores counters, rules and sets.
    fn structural_difference(&self, expected: &Self) -> Option<String> {
        if self.flags != expected.flags {
            return Some("has unexpected flags, such as `dormant`".to_owned());
        }
        let tables = [self, expected];
        let [found, wanted] =
            tables.map(|it| it.chains.iter().map(|it| (&it.0.name, &it.0)).collect());
        let in_chains = difference("chain", found, wanted);
        let [found, wanted] =
            tables.map(|it| it.flowtables.iter().map(|it| (&it.name, it)).collect());
        in_chains.or(difference("flowtable", found, wanted))
    }

    /// Adds the changes that replace any table of this name with these contents.
    pub fn replace(&self, table: &TableId, batch: &mut Batch) {
        batch.destroy_table(table);
        batch.add_table(table, self.flags);
        for (chain, _) in &self.chains {
            batch.add_chain(table, chain);
        }
        for name in &self.counters {
            batch.add_counter(table, name, (0, 0));
        }
        for set in self.sets.values() {
            batch.add_set(table, set);
        }
        for flowtable in &self.flowtables {
            batch.add_flowtable(table, flowtable);
        }
        for rule in self.rules() {
            batch.add_rule(table, rule, Position::Last);
        }
    }

    /// Adds the changes that turn `installed` into these contents. If only rules and sets differ or
    /// counters are missing, the other objects stay as they are, and the counters keep their values.
    pub fn update(&self, table: &TableId, installed: &Self, batch: &mut Batch) {
        let can_update = |set: &Set| {
            installed.sets.get(&set.name).is_none_or(|old| {
                let is_plain = old.flags == 0 && set.flags == 0 && old.key == set.key;
                is_plain || old == set
            })
        };
        if installed.structural_difference(self).is_some()
            || !installed.counters.is_subset(&self.counters)
            || !self.sets.values().all(can_update)
        {
            return self.replace(table, batch);
        }
        for name in self.counters.difference(&installed.counters) {
            batch.add_counter(table, name, (0, 0));
        }
        for (name, set) in &self.sets {
            let Some(old) = installed.sets.get(name) else {
                batch.add_set(table, set);
                continue;
            };
            batch.delete_elements(table, name, old.elements.difference(&set.elements));
            batch.add_elements(table, name, set.elements.difference(&old.elements));
        }
        for (chain, old) in &installed.chains {
            if let Some((_, rules)) = self.chain(&chain.name) {
                update_rules(table, old, rules, batch);
            }
        }
        for name in installed
            .sets
            .keys()
            .filter(|it| !self.sets.contains_key(*it))
        {
            batch.delete_set(table, name);
        }
    }
}

fn is_same_rule(a: &Rule, b: &Rule) -> bool {
    a.comment == b.comment && a.expressions == b.expressions
}

/// Keeps the installed rules that are still desired in the same order, and changes the others.
fn update_rules(table: &TableId, mut installed: &[Rule], desired: &[Rule], batch: &mut Batch) {
    let mut obsolete: Vec<&Rule> = Vec::new();
    for rule in desired {
        if let Some(index) = installed.iter().position(|it| is_same_rule(it, rule)) {
            obsolete.extend(&installed[..index]);
            installed = &installed[index + 1..];
        } else {
            let next = installed.first().map(|next| Position::Before(next.handle));
            batch.add_rule(table, rule, next.unwrap_or(Position::Last));
        }
    }
    // Delete last, because a deleted rule cannot serve as a position.
    for rule in obsolete.into_iter().chain(installed) {
        batch.delete_rule(table, &rule.chain, rule.handle);
    }
}

/// Compares the objects of one kind by name.
fn difference<T: PartialEq>(
    kind: &str,
    found: BTreeMap<&String, T>,
    expected: BTreeMap<&String, T>,
) -> Option<String> {
    let mut names = found.keys().chain(expected.keys());
    names.find_map(|name| {
        let verb = match (found.get(name), expected.get(name)) {
            (Some(_), None) => "has an unexpected",
            (None, Some(_)) => "is missing",
            (found, expected) if found == expected => return None,
            _ => "has a changed",
        };
        Some(format!("{verb} {kind} {}", escape_line(name)))
    })
}

fn rule_difference(found: &[Rule], expected: &[Rule]) -> Option<String> {
    let pairs = found.iter().zip(expected);
    let index = pairs.take_while(|(a, b)| is_same_rule(a, b)).count();
    let (verb, rule) = match (found.get(index), expected.get(index)) {
        (Some(rule), _) if found.len() >= expected.len() => ("has an unexpected rule", rule),
        (_, rule) => ("is missing a rule", rule?),
    };
    let comment = rule.comment.as_deref();
    let comment = comment.map(|it| format!(" ({})", escape_line(it)));
    Some(format!(
        "{verb} at position {} of chain {}{}",
        index + 1,
        escape_line(&rule.chain),
        comment.unwrap_or_default()
    ))
}
