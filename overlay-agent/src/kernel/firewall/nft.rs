//! The `nft` command, JSON in and out.

use overlay_core::dataplane::objects::ForeignChain;
use serde_json::{Value, json};

use super::{
    FirewallError,
    command::{self, Output},
    table,
};

const NFT: &str = "nft";

/// Whether the command runs and reaches the kernel.
pub(super) async fn works() -> bool {
    run(&["list", "tables"], b"")
        .await
        .is_ok_and(|output| output.success)
}

/// The objects of a table of ours; `None` if there is none.
pub(super) async fn list_table(name: &str) -> Result<Option<Vec<Value>>, FirewallError> {
    let output = run(&["-j", "list", "table", table::FAMILY, name], b"").await?;
    if !output.success && is_missing(&output) {
        return Ok(None);
    }
    objects(output, "list the overlay's table").map(Some)
}

/// Every table, and every chain of each.
pub(super) async fn list_chains() -> Result<Vec<Value>, FirewallError> {
    let output = run(&["-j", "list tables; list chains"], b"").await?;
    objects(output, "list tables and chains")
}

/// A chain and its rules; nothing if it has just gone.
pub(super) async fn list_chain(chain: &ForeignChain) -> Result<Vec<Value>, FirewallError> {
    let Some(family) = super::foreign::family(chain.family) else {
        return Ok(Vec::new());
    };
    let arguments = [
        "-j",
        "-a",
        "list",
        "chain",
        family,
        &chain.table,
        &chain.chain,
    ];
    let output = run(&arguments, b"").await?;
    if !output.success && is_missing(&output) {
        return Ok(Vec::new());
    }
    objects(output, "list a chain")
}

/// A table in nft's own language; nothing if it has just gone.
pub(super) async fn show_table(family: &str, name: &str) -> Result<String, FirewallError> {
    let output = run(&["list", "table", family, name], b"").await?;
    if !output.success && is_missing(&output) {
        return Ok(String::new());
    }
    succeeded(&output, "list a table")?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Executes commands in one transaction.
pub(super) async fn apply(action: &str, commands: Vec<Value>) -> Result<(), FirewallError> {
    if commands.is_empty() {
        return Ok(());
    }
    let script = json!({ "nftables": commands }).to_string();
    let output = run(&["-j", "-f", "-"], script.as_bytes()).await?;
    succeeded(&output, action)
}

/// The same for commands in nft's own language.
pub(super) async fn run_script(action: &str, script: &str) -> Result<(), FirewallError> {
    succeeded(&run(&["-f", "-"], script.as_bytes()).await?, action)
}

async fn run(arguments: &[&str], input: &[u8]) -> Result<Output, FirewallError> {
    command::run(NFT, arguments, input)
        .await?
        .ok_or(FirewallError::NftMissing)
}

fn is_missing(output: &Output) -> bool {
    says_missing(&output.stderr)
}

/// Whether a table, chain or rule is not there.
pub(super) fn says_missing(said: &str) -> bool {
    said.contains("No such file or directory")
}

fn succeeded(output: &Output, action: &str) -> Result<(), FirewallError> {
    if output.success {
        return Ok(());
    }
    Err(FirewallError::Refused {
        program: NFT,
        action: action.to_owned(),
        said: output.stderr.clone(),
    })
}

fn objects(output: Output, action: &str) -> Result<Vec<Value>, FirewallError> {
    succeeded(&output, action)?;
    // Nothing at all is printed where there is nothing to list, by some versions.
    if output.stdout.trim_ascii().is_empty() {
        return Ok(Vec::new());
    }
    let unreadable = |reason: String| FirewallError::Output {
        program: NFT,
        reason,
    };
    // One document for each command.
    let mut all = Vec::new();
    for document in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
        let mut document = document.map_err(|error| unreadable(error.to_string()))?;
        match document.get_mut("nftables").map(Value::take) {
            Some(Value::Array(objects)) => all.extend(objects),
            _ => return Err(unreadable("it has no list `nftables`".to_owned())),
        }
    }
    Ok(all)
}
