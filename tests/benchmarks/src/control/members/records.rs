//! Delivers the fake nodes' gossip records to the agents by anti-entropy.

use anyhow::Result;
use overlay_gossip::limits::SYNC_REQUEST_RATE;

use super::{AGENT_NODES, Bench};
use overlay_tests::hostile::malicious_member::{
    MAX_RECORDS_PER_MESSAGE, encode_push, exchange_sync,
};

/// Number of records per message. It is below the maximum, because records with labels are longer.
const BATCH: usize = MAX_RECORDS_PER_MESSAGE / 2;

/// Sends `records` to both agents. The fake nodes take turns, because an agent limits the rate of
/// each member's requests.
pub fn push_to_agents(bench: &Bench<'_>, records: &[Vec<u8>]) -> Result<()> {
    let turns = records.chunks(BATCH * SYNC_REQUEST_RATE.burst as usize / 4);
    bench.block_on(async || {
        for (relay, records) in bench.nodes.iter().cycle().zip(turns) {
            for node in AGENT_NODES {
                let mut connection = relay.credentials.connect(node).await?;
                for records in records.chunks(BATCH) {
                    exchange_sync(&mut connection, encode_push(records)).await?;
                }
                connection.close().await;
            }
        }
        Ok(())
    })
}
