//! Builds the key `CLIENT_ADDRESS . CLIENT_PORT . SERVER_PORT`, under which a set remembers a UDP flow.

use overlay_nftables::{
    DataType, RuleBuilder,
    Side::{self, Destination, Source},
    UDP,
};
use overlay_primitives::address::family::Family;

pub(super) fn key_type(family: Family) -> DataType {
    DataType::concatenate(&[DataType::address(family), DataType::PORT, DataType::PORT])
}

/// Loads the key of a packet in which the client is on the side `client`.
pub(super) fn load_key(start: RuleBuilder, family: Family, client: Side) -> RuleBuilder {
    // Both conditions overwrite the first register, so they must precede the key.
    let matched = start.family(family).protocol(UDP);
    let words = DataType::address(family).len / 4;
    load_ports(matched.address(family, client), client, words)
}

/// Loads `CLIENT_PORT . SERVER_PORT` into a key, from word `index` on.
pub(super) fn load_ports(start: RuleBuilder, client: Side, index: u32) -> RuleBuilder {
    let first = start.port(UDP, client).at_word(index);
    first.port(UDP, server_side(client)).at_word(index + 1)
}

pub(super) const fn server_side(client: Side) -> Side {
    match client {
        Source => Destination,
        Destination => Source,
    }
}
