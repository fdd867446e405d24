//! The netlink protocol of nftables (include/uapi/linux/netfilter/nf_tables.h).
//!
//! A [`Batch`] changes the ruleset in one transaction. A [`Query`] reads objects, which arrive as
//! [`responses`]. Attribute types appear as numbers, next to the field that they hold.
//!
//! The decoders ignore unknown attributes, because each kernel release may add some. They never
//! read a set's user data, whose format depends on the `nft` release that wrote it.

mod attribute;
mod batch;
mod builder;
mod contents;
mod expression;
mod message;
mod notification;
mod object;
mod query;
mod set;
#[cfg(test)]
mod tests;

pub use self::{
    batch::{Batch, Position},
    builder::{RuleBuilder, Side, TCP, UDP, octets},
    contents::TableContents,
    expression::{
        Comparison, CtKey, Expression, Extension, Header, MetaKey, Register, SetReference, Verdict,
    },
    message::{Malformed, Object, objects},
    notification::{Notification, Subject, notifications},
    object::{BaseChain, Chain, Family, Flowtable, Hook, NamedObject, Rule, Table, TableId},
    query::{Decode, Generation, Query},
    set::{DataType, Element, Elements, Set, Value},
};
