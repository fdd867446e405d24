//! Lists and changes the nftables ruleset by running the `nft` command, mostly with JSON input and
//! output.

use overlay_core::dataplane::objects::{ChainFamily, ChainName};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    FirewallError,
    command::{self, CommandOutput},
};

const NFT: &str = "nft";

/// Returns nft's name for a chain family, or `None` for legacy iptables.
pub(super) fn family_name(family: ChainFamily) -> Option<&'static str> {
    match family {
        ChainFamily::Ip => Some("ip"),
        ChainFamily::Ip6 => Some("ip6"),
        ChainFamily::Inet => Some("inet"),
        ChainFamily::LegacyIp | ChainFamily::LegacyIp6 => None,
    }
}

/// Lists all tables and their base chains.
pub(super) async fn list_chains() -> Result<Vec<Value>, FirewallError> {
    let output = run(&["-j", "list tables; list chains"], b"").await?;
    let all: Vec<TableOrBaseChain> = parse_objects(output, "list tables and chains")?;
    Ok(all.into_iter().filter_map(|it| it.0).collect())
}

/// Lists a chain and its rules. The result is empty if the chain has been deleted.
pub(super) async fn list_chain(chain: &ChainName) -> Result<Vec<Value>, FirewallError> {
    let Some(family) = family_name(chain.family) else {
        return Ok(Vec::new());
    };
    // Pass the names as JSON, because nft would parse command-line arguments as its own syntax.
    let name = json!({ "family": family, "table": chain.table, "name": chain.chain });
    let script = json!({ "nftables": [{ "list": { "chain": name } }] }).to_string();
    let output = run(&["-j", "-a", "-f", "-"], script.as_bytes()).await?;
    if !output.success && is_missing(&output) {
        return Ok(Vec::new());
    }
    parse_objects(output, "list a chain")
}

/// Lists a table in nft's text syntax. The result is empty if the table has been deleted.
pub(super) async fn show_table(family: &str, name: &str) -> Result<String, FirewallError> {
    let output = run(&["list", "table", family, name], b"").await?;
    if !output.success && is_missing(&output) {
        return Ok(String::new());
    }
    check_success(&output, "list a table")?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Executes JSON commands in one transaction. `action` describes them in error messages.
pub(super) async fn apply(action: &str, commands: Vec<Value>) -> Result<(), FirewallError> {
    if commands.is_empty() {
        return Ok(());
    }
    let script = json!({ "nftables": commands }).to_string();
    let output = run(&["-j", "-f", "-"], script.as_bytes()).await?;
    check_success(&output, action)
}

async fn run(arguments: &[&str], input: &[u8]) -> Result<CommandOutput, FirewallError> {
    command::run(NFT, arguments, input)
        .await?
        .ok_or(FirewallError::NftMissing)
}

fn is_missing(output: &CommandOutput) -> bool {
    is_not_found_error(&output.stderr)
}

/// Returns whether nft's error output reports a missing table, chain or rule.
pub(super) fn is_not_found_error(stderr: &str) -> bool {
    stderr.contains("No such file or directory")
}

fn check_success(output: &CommandOutput, action: &str) -> Result<(), FirewallError> {
    if output.success {
        return Ok(());
    }
    Err(FirewallError::CommandFailed {
        program: NFT,
        action: action.to_owned(),
        stderr: output.stderr.clone(),
    })
}

fn parse_objects<T: DeserializeOwned>(
    output: CommandOutput,
    action: &str,
) -> Result<Vec<T>, FirewallError> {
    check_success(&output, action)?;
    // Some nft versions print nothing for an empty listing.
    if output.stdout.trim_ascii().is_empty() {
        return Ok(Vec::new());
    }
    let unreadable = |reason: String| FirewallError::InvalidOutput {
        program: NFT,
        reason,
    };
    // nft prints one JSON document per command.
    let mut all = Vec::new();
    for document in serde_json::Deserializer::from_slice(&output.stdout).into_iter() {
        let Document::<T> { nftables } = document.map_err(|error| unreadable(error.to_string()))?;
        all.extend(nftables);
    }
    Ok(all)
}

#[derive(Deserialize)]
struct Document<T> {
    nftables: Vec<T>,
}

/// A listed object, or `None` for a chain without a hook. Such chains are discarded during parsing,
/// because kube-proxy creates one for each backend in the cluster.
#[derive(Deserialize)]
#[serde(from = "Value")]
struct TableOrBaseChain(Option<Value>);

impl From<Value> for TableOrBaseChain {
    fn from(object: Value) -> Self {
        let is_hooked = object
            .get("chain")
            .is_none_or(|it| it.get("hook").is_some());
        Self(is_hooked.then_some(object))
    }
}
