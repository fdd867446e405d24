//! Keeps the BPF map `policy_classes` up to date, by counting the users of each class.

use std::{collections::BTreeMap, mem};

use overlay_ebpf::abi::PolicyClassKey;
use overlay_primitives::shared_map::SharedMap;

use super::{
    id::{self, Kind},
    query::{ResolvedPort, Selector},
};
use crate::objects::PolicyEntries;

#[derive(Debug, Default)]
pub struct Classes {
    classes: BTreeMap<u64, Class>,
    /// The number of classes that have the selector of each port.
    ports: SharedMap<ResolvedPort, usize>,
    have_ports_changed: bool,
}

#[derive(Debug)]
struct Class {
    /// The number of addresses and prefixes in the class.
    users: usize,
    len: u64,
    ports: Vec<ResolvedPort>,
}

impl Classes {
    /// Adds a user to the class with these selectors, and returns the class's ID.
    pub fn acquire(&mut self, selectors: &[Selector], entries: &mut PolicyEntries) -> u64 {
        if selectors.is_empty() {
            return PolicyClassKey::EMPTY;
        }
        let class = id::from_numbers(Kind::Class, selectors.iter().map(|it| it.id));
        if let Some(known) = self.classes.get_mut(&class) {
            known.users += 1;
            return class;
        }
        for (position, selector) in (0..).zip(selectors) {
            entries
                .classes
                .insert(PolicyClassKey { class, position }, selector.id);
        }
        let ports: Vec<_> = selectors.iter().filter_map(|it| it.port).collect();
        for port in &ports {
            let count = self.ports.get_or_default(*port);
            *count += 1;
            self.have_ports_changed |= *count == 1;
        }
        let len = selectors.len() as u64;
        self.classes.insert(
            class,
            Class {
                users: 1,
                len,
                ports,
            },
        );
        class
    }

    /// Reverses one call of [`Self::acquire`].
    pub fn release(&mut self, class: u64, entries: &mut PolicyEntries) {
        let Some(known) = self.classes.get_mut(&class) else {
            return;
        };
        known.users -= 1;
        if known.users > 0 {
            return;
        }
        for position in 0..known.len {
            entries.classes.remove(&PolicyClassKey { class, position });
        }
        for port in &known.ports {
            let count = self.ports[port] - 1;
            self.ports.set(*port, (count > 0).then_some(count));
            self.have_ports_changed |= count == 0;
        }
        self.classes.remove(&class);
    }

    /// Iterates over the numbers of a query's named ports.
    pub fn ports_of(&self, query: u64) -> impl Iterator<Item = ResolvedPort> {
        self.ports
            .group(query, |it| it.query)
            .map(|(port, _)| *port)
    }

    /// Returns whether a result of [`Self::ports_of`] may have changed since the previous call.
    pub fn take_port_change(&mut self) -> bool {
        mem::take(&mut self.have_ports_changed)
    }
}
