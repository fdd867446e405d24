//! The netlink protocol of nftables (include/uapi/linux/netfilter/nf_tables.h).
//!
//! A [`Batch`] changes the ruleset in one transaction. A [`Query`] reads objects, which arrive as
//! [`responses`]. Attribute types appear as numbers, next to the field that they hold.
//!
//! The decoders ignore unknown attributes, because each kernel release may add some. They never
//! read a set's user data, whose format depends on the `nft` release that wrote it.
//!
//! The `nft` program reads every rule of the host for most commands, which takes seconds beside a
//! large kube-proxy ruleset. Its releases also disagree about the user data of sets: nft 1.0.6
//! crashes on a set that nft 1.1.3 created. The agent therefore has its own codec. The existing
//! crates did not fit: `rustables` is licensed under the GPL, `nftnl` needs a C library, and
//! `netlink-packet-netfilter` lacks NAT, route lookups, named counters and flowtables.
//!
//! The rules consist of the expressions that `nft` generates, so `nft` can list, save and restore
//! them. Tables that release 0.4 installed with `nft` count as intact. A set's user data holds only
//! byte orders, which every release of `nft` understands. nft 0.9.8 restores a mask on a mark
//! incorrectly, which affects the rules for egress from owned subnets. The agent repairs those
//! rules like any other change.
#![forbid(unsafe_code)]

mod attribute;
mod batch;
mod builder;
mod component;
mod contents;
mod copying;
mod expression;
pub mod listing;
mod message;
mod notification;
mod object;
mod query;
mod set;
#[cfg(test)]
mod tests;

pub use self::{
    batch::{Batch, Position},
    builder::{RuleBuilder, Side, TCP, UDP, address_from_octets, octets},
    component::Component,
    contents::TableContents,
    copying::{COPYING_TARGETS, RuleKind, has_copying_entry},
    expression::{
        Comparison, CtKey, Expression, Extension, Header, MetaKey, Register, SetReference, Verdict,
    },
    message::{Malformed, Object, objects},
    notification::{Notification, Subject, notifications},
    object::{BaseChain, Chain, Family, Flowtable, Hook, NamedObject, Rule, Table, TableId},
    query::{Decode, Generation, Query},
    set::{DataType, Element, Elements, ExpiringKeys, Set, Value},
};
