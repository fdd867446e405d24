//! Encodes changes that the kernel applies in one transaction.

use std::collections::BTreeSet;

use overlay_primitives::text::visible::escape_line;

use super::{
    attribute::{LIST_ENTRY, Writer},
    component::Component,
    expression::{ANONYMOUS_SET, Expression, SetReference},
    message::{RequestHeader, flag, kind},
    object::{BaseChain, COUNTER_OBJECT, Chain, Family, Flowtable, Rule, TableId},
    query::Generation,
    set::{Element, Set},
};

/// Maximum number of set elements in one message. Their list must fit an attribute of 64 KiB, and
/// an element with the largest keys and a chain name has about 430 bytes.
const ELEMENTS_PER_MESSAGE: usize = 128;

/// The position of a new rule in its chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    First,
    /// Directly before the rule with this handle.
    Before(u64),
    Last,
}

/// A list of changes that take effect together or not at all.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    messages: Vec<u8>,
    /// The offset of the last message in `messages`.
    last_start: usize,
    /// A description of each message. The first message has the sequence number 1.
    actions: Vec<String>,
    /// The optional components that the messages need, each with the message's sequence number.
    components: BTreeSet<(u32, Component)>,
    generation: Option<Generation>,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.actions.is_empty()
    }

    /// Makes the batch fail with `ERESTART` if the ruleset has changed since `generation`.
    pub fn require_generation(&mut self, generation: Generation) {
        self.generation = Some(generation);
    }

    /// Creates a table. If the table exists, only its flags are updated.
    pub fn add_table(&mut self, table: &TableId, flags: u32) {
        let action = "create".to_owned();
        self.push(kind::NEW_TABLE, flag::CREATE, table, action, |writer| {
            writer.u32(2, flags);
        });
    }

    /// Deletes a table with all its objects. The batch fails if the table does not exist.
    pub fn delete_table(&mut self, table: &TableId) {
        self.push(kind::DELETE_TABLE, 0, table, "delete".to_owned(), |_| {});
    }

    /// Deletes a table if it exists.
    pub fn destroy_table(&mut self, table: &TableId) {
        // `NFT_MSG_DESTROYTABLE` needs Linux 6.3. Without the flags attribute, this request leaves
        // an existing table as it is, even a dormant one.
        let action = "delete".to_owned();
        self.push(kind::NEW_TABLE, flag::CREATE, table, action, |_| {});
        self.delete_table(table);
    }

    pub fn add_chain(&mut self, table: &TableId, chain: &Chain) {
        let action = format!("create chain {} in", escape_line(&chain.name));
        self.push(kind::NEW_CHAIN, flag::CREATE, table, action, |writer| {
            writer.string(3, &chain.name);
            if let Some(base) = &chain.base {
                writer.nested(4, |hook| {
                    hook.u32(1, base.hook.0)
                        .u32(2, base.priority.cast_unsigned());
                });
                writer.u32(5, u32::from(!base.policy_drops));
                writer.string(7, &base.kind);
            }
        });
        if chain.base.as_ref().is_some_and(|base| base.kind == "nat") {
            self.require(&[Component::NatChain]);
        }
    }

    pub fn add_base_chain(&mut self, table: &TableId, name: &str, base: BaseChain) {
        let (name, base) = (name.to_owned(), Some(base));
        self.add_chain(table, &Chain { name, base });
    }

    /// Adds a rule and its anonymous sets.
    pub fn add_rule(&mut self, table: &TableId, rule: &Rule, position: Position) {
        let mut set_ids = Vec::new();
        for expression in &rule.expressions {
            set_ids.push(match expression {
                Expression::Lookup {
                    set: SetReference::Anonymous(set),
                    ..
                } => Some(self.add_set_as(table, ANONYMOUS_SET, set)),
                _ => None,
            });
        }
        let flags = match position {
            Position::Last => flag::CREATE | flag::APPEND,
            Position::First | Position::Before(_) => flag::CREATE,
        };
        let names: Vec<_> = rule.expressions.iter().map(Expression::name).collect();
        let (names, chain) = (names.join(" "), escape_line(&rule.chain));
        let action = format!("add a rule ({names}) to chain {chain} of");
        self.push(kind::NEW_RULE, flags, table, action, |writer| {
            writer.string(2, &rule.chain).nested(4, |list| {
                for (expression, set_id) in rule.expressions.iter().zip(set_ids) {
                    list.nested(LIST_ENTRY, |entry| expression.encode(entry, set_id));
                }
            });
            if let Position::Before(handle) = position {
                writer.u64(6, handle);
            }
            if let Some(user_data) = rule.user_data() {
                writer.bytes(7, &user_data);
            }
        });
        for expression in &rule.expressions {
            self.require(Component::needed_by(expression));
        }
    }

    pub fn delete_rule(&mut self, table: &TableId, chain: &str, handle: u64) {
        let action = format!("delete rule {handle} from chain {} of", escape_line(chain));
        self.push(kind::DELETE_RULE, 0, table, action, |writer| {
            writer.string(2, chain).u64(3, handle);
        });
    }

    /// Creates a named set with its elements. A map cannot grow later.
    pub fn add_set(&mut self, table: &TableId, set: &Set) {
        self.add_set_as(table, &set.name, set);
    }

    /// Returns the ID by which later messages of the batch can refer to the set.
    fn add_set_as(&mut self, table: &TableId, name: &str, set: &Set) -> u32 {
        let id = self.last_sequence() + 1;
        // With a known size, the kernel chooses a faster hash table that it never resizes.
        let is_fixed =
            set.flags & (Set::CONSTANT | Set::MAP) != 0 && set.flags & Set::INTERVAL == 0;
        let action = format!("create set {} in", escape_line(name));
        self.push(kind::NEW_SET, flag::CREATE, table, action, |writer| {
            writer.string(2, name).u32(3, set.flags).u32(10, id);
            writer.u32(4, set.key.id).u32(5, set.key.len);
            if let Some(value) = set.value {
                writer.u32(6, value.id).u32(7, value.len);
            }
            let size = set.is_dynamic().then_some(Set::MAX_DYNAMIC_ELEMENTS);
            if let Some(size) = size.or(is_fixed.then_some(set.elements.len() as u32)) {
                writer.nested(9, |description| {
                    description.u32(1, size);
                });
            }
            writer.bytes(13, &set.user_data());
        });
        self.push_elements(kind::NEW_ELEMENTS, table, name, Some(id), &set.elements);
        id
    }

    pub fn delete_set(&mut self, table: &TableId, name: &str) {
        let action = format!("delete set {} from", escape_line(name));
        self.push(kind::DELETE_SET, 0, table, action, |writer| {
            writer.string(2, name);
        });
    }

    pub fn add_elements<'a>(
        &mut self,
        table: &TableId,
        set: &str,
        elements: impl IntoIterator<Item = &'a Element>,
    ) {
        self.push_elements(kind::NEW_ELEMENTS, table, set, None, elements);
    }

    pub fn delete_elements<'a>(
        &mut self,
        table: &TableId,
        set: &str,
        elements: impl IntoIterator<Item = &'a Element>,
    ) {
        self.push_elements(kind::DELETE_ELEMENTS, table, set, None, elements);
    }

    fn push_elements<'a>(
        &mut self,
        kind: u16,
        table: &TableId,
        set: &str,
        set_id: Option<u32>,
        elements: impl IntoIterator<Item = &'a Element>,
    ) {
        for chunk in Vec::from_iter(elements).chunks(ELEMENTS_PER_MESSAGE) {
            let action = format!("change the elements of set {} in", escape_line(set));
            self.push(kind, 0, table, action, |writer| {
                writer.string(2, set).optional_u32(4, set_id);
                writer.nested(3, |list| {
                    for element in chunk {
                        list.nested(LIST_ENTRY, |entry| element.encode(entry));
                    }
                });
            });
        }
    }

    /// Creates a named counter that starts at these values.
    pub fn add_counter(&mut self, table: &TableId, name: &str, (packets, bytes): (u64, u64)) {
        let action = format!("create counter {} in", escape_line(name));
        self.push(kind::NEW_OBJECT, flag::CREATE, table, action, |writer| {
            writer.string(2, name).u32(3, COUNTER_OBJECT);
            writer.nested(4, |data| {
                data.u64(1, bytes).u64(2, packets);
            });
        });
    }

    pub fn add_flowtable(&mut self, table: &TableId, flowtable: &Flowtable) {
        let action = format!("create flowtable {} in", escape_line(&flowtable.name));
        self.push(kind::NEW_FLOWTABLE, flag::CREATE, table, action, |writer| {
            writer.string(2, &flowtable.name).u32(7, flowtable.flags);
            writer.nested(3, |hook| {
                // The hook number is `NF_NETDEV_INGRESS`.
                hook.u32(1, 0).u32(2, flowtable.priority.cast_unsigned());
                hook.nested(3, |devices| {
                    for device in &flowtable.devices {
                        devices.string(1, device);
                    }
                });
            });
        });
        self.require(&[Component::Flowtable]);
    }

    /// Records that the last message needs `components`.
    fn require(&mut self, components: &[Component]) {
        let sequence = self.last_sequence();
        self.components
            .extend(components.iter().map(|it| (sequence, *it)));
    }

    fn push(
        &mut self,
        kind: u16,
        flags: u16,
        table: &TableId,
        action: String,
        write: impl FnOnce(&mut Writer<'_>),
    ) {
        self.actions.push(format!("{action} table {table}"));
        self.last_start = self.messages.len();
        let header = RequestHeader {
            kind,
            flags,
            sequence: self.last_sequence(),
            family: table.family,
        };
        header.append_to(&mut self.messages, |writer| {
            write(writer.string(1, &table.name))
        });
    }

    /// Returns the sequence number of the only message that the kernel acknowledges on success.
    pub fn last_sequence(&self) -> u32 {
        self.actions.len() as u32
    }

    /// Describes the message with this sequence number. Errors of the whole transaction have 0.
    pub fn action(&self, sequence: u32) -> &str {
        let index = (sequence as usize).checked_sub(1);
        let action = index.and_then(|index| self.actions.get(index));
        action.map_or("commit the transaction", String::as_str)
    }

    /// Returns the optional components that the message with this sequence number needs.
    pub fn components(&self, sequence: u32) -> Vec<Component> {
        let needed = self.components.iter().filter(|it| it.0 == sequence);
        needed.map(|it| it.1).collect()
    }

    /// Returns the datagram for the kernel.
    pub fn encode(&self) -> Vec<u8> {
        let boundary = |kind| RequestHeader {
            kind,
            flags: 0,
            sequence: 0,
            family: Family::ANY,
        };
        let mut bytes = Vec::new();
        boundary(kind::BATCH_BEGIN).append_to(&mut bytes, |writer| {
            writer.optional_u32(1, self.generation.map(|generation| generation.0));
        });
        let flags_at = bytes.len() + self.last_start + 6;
        bytes.extend_from_slice(&self.messages);
        if let Some(flags) = bytes.get_mut(flags_at..flags_at + 2) {
            let with_acknowledgement = u16::from_ne_bytes([flags[0], flags[1]]) | flag::ACKNOWLEDGE;
            flags.copy_from_slice(&with_acknowledgement.to_ne_bytes());
        }
        boundary(kind::BATCH_END).append_to(&mut bytes, |_| {});
        bytes
    }
}
