//! Warns about a backup that may be outdated, and about the containers that a restore disconnects.

use overlay_api::{
    Code,
    cluster::{RestorePreview, RestoreRequest},
};
use overlay_cluster::{names::NodeName, replicated::backup::Backup};
use overlay_primitives::text::{name_list, visible::escape_line};

use super::{CliError, Context};

/// Maximum number of node names listed in a warning.
const MAX_LISTED_NODES: usize = 10;

pub fn warn_if_unconfirmed(context: &mut Context, backup: &[u8]) -> Result<(), CliError> {
    if Backup::parse(backup).is_ok_and(|it| it.is_unconfirmed) {
        context.terminal.eprint_line(
            "warning: this backup may be outdated, because no quorum of the managers has confirmed \
             this manager's state; keep your earlier backup, and see `overlay status`",
        )?;
    }
    Ok(())
}

/// `is_from_file` is false for a restore of the manager's own state, which rarely has a quorum.
pub async fn warn_before_restore(
    context: &mut Context,
    request: &RestoreRequest,
    is_from_file: bool,
) -> Result<(), CliError> {
    let preview = match context.client.preview_restore(request).await {
        // An agent of release 0.6 lacks the call.
        Err(error) if error.code() == Some(Code::NotFound) => RestorePreview::default(),
        result => result?,
    };
    // The preview has authenticated the header.
    if let Ok(header) = Backup::parse(&request.backup.0)
        && header.is_unconfirmed
        && is_from_file
    {
        context.terminal.eprint_line(format!(
            "warning: this backup was created without a quorum, so it may lack changes from before \
             {}",
            header.created_at
        ))?;
    }
    for line in describe_preview(&preview) {
        context.terminal.eprint_line(escape_line(&line))?;
    }
    Ok(())
}

/// Returns the lines of the warnings about the containers that a restore disconnects.
fn describe_preview(preview: &RestorePreview) -> Vec<String> {
    let mut lines = Vec::new();
    if !preview.disconnected.is_empty() {
        lines.push("warning: the restore disconnects these running containers:".to_owned());
    }
    lines.extend(preview.disconnected.iter().map(|it| {
        let (name, network, node, reason) = (&it.name, &it.network, &it.node, &it.reason);
        format!("  {name} in network {network} on {node}: {reason}")
    }));
    if !preview.unknown_nodes.is_empty() {
        let nodes = Vec::from_iter(preview.unknown_nodes.iter().map(NodeName::as_str));
        lines.push(format!(
            "warning: this host does not know the current containers of {}; the restore disconnects \
             those whose network or node is not in the restored state",
            name_list::abbreviate(&nodes, MAX_LISTED_NODES)
        ));
    }
    lines
}
