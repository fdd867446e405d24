//! Finds the nftables rules of other software that drop a UDP port.

use overlay_primitives::text::visible::escape_line;
use overlay_protocols::{
    firewall::nftables::drops_udp_port,
    nftables::{Family, Query},
};

use super::own::is_own_table;
use crate::nftables::{NftablesError, NftablesSocket};

/// Describes each such rule by its handle, chain and table. This reads the whole ruleset.
pub(super) fn find(socket: &NftablesSocket, port: u16) -> Result<Vec<String>, NftablesError> {
    let mut found = Vec::new();
    for family in [Family::INET, Family::IPV4, Family::IPV6] {
        for table in socket.list_despite_changes(&Query::tables(family))? {
            let id = table.id;
            if is_own_table(family, &id.name) {
                continue;
            }
            socket.visit(&Query::rules(&id, None), |rule| {
                if drops_udp_port(family, &rule, port) {
                    let (handle, chain) = (rule.handle, escape_line(&rule.chain));
                    found.push(format!("handle {handle} in chain {chain} of table {id}"));
                }
            })?;
        }
    }
    Ok(found)
}
