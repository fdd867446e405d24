//! Faults that remove or disturb the kernel state that keeps a node's traffic encrypted.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use rustix::net::{self, AddressFamily, SocketType};

use crate::lab::{Node, WIRE, command};

/// Deletes all XFRM policies of the node.
pub fn flush_policies(node: &Node) -> Result<()> {
    node.netns.ip("xfrm policy flush").map(drop)
}

/// Deletes all SAs of the node.
pub fn flush_states(node: &Node) -> Result<()> {
    node.netns.ip("xfrm state flush").map(drop)
}

/// Deletes the XFRM policies that select SAs, and keeps the block policies.
pub fn delete_allow_policies(node: &Node) -> Result<()> {
    delete_policies(node, "allow")?;
    ensure!(
        !list_policies(node)?.contains("tmpl"),
        "a policy with a template is left"
    );
    Ok(())
}

/// Deletes the XFRM block policies (barrier 2), and keeps the other policies.
pub fn delete_block_policies(node: &Node) -> Result<()> {
    ensure!(
        list_policies(node)?.contains("action block"),
        "there is no block policy"
    );
    delete_policies(node, "block")?;
    ensure!(
        !list_policies(node)?.contains("action block"),
        "a block policy is left"
    );
    Ok(())
}

fn delete_policies(node: &Node, action: &str) -> Result<()> {
    node.netns
        .ip(&format!("xfrm policy deleteall dir out action {action}"))
        .map(drop)
}

fn list_policies(node: &Node) -> Result<String> {
    node.netns.ip("xfrm policy list")
}

/// Detaches `underlay_audit` (barrier 3) from the underlay device.
pub fn detach_audit(node: &Node) -> Result<()> {
    // Before Linux 6.6 introduced TCX, the program is a clsact filter instead of a pinned link.
    if !unpin(node, "underlay_audit")? {
        node.netns
            .run("tc", &format!("filter del dev {WIRE} egress"))?;
    }
    Ok(())
}

/// Like [`detach_audit`], but on kernels without TCX deletes the whole clsact qdisc with all of its
/// filters.
pub fn detach_audit_with_qdisc(node: &Node) -> Result<()> {
    if !unpin(node, "underlay_audit")? {
        node.netns
            .run("tc", &format!("qdisc del dev {WIRE} clsact"))?;
    }
    Ok(())
}

/// Unpins the BPF links of `program`, which detaches it. Returns `false` if it has no pinned links.
pub fn unpin(node: &Node, program: &str) -> Result<bool> {
    let mut found = false;
    let links = node.pins().join(abi_directory()).join("links");
    for entry in fs::read_dir(links).into_iter().flatten() {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with(program) {
            fs::remove_file(&path).with_context(|| format!("unpin {}", path.display()))?;
            found = true;
        }
    }
    Ok(found)
}

/// Deletes all conntrack entries of the node.
pub fn flush_conntrack(node: &Node) -> Result<()> {
    /// The message type `IPCTNL_MSG_CT_DELETE` in `NFNL_SUBSYS_CTNETLINK`. Without attributes, it
    /// deletes all entries.
    const DELETE: u16 = 1 << 8 | 2;
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    // A `struct nlmsghdr` followed by a zeroed `struct nfgenmsg` (any family, version 0).
    let mut message = 20u32.to_ne_bytes().to_vec();
    message.extend(DELETE.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.resize(20, 0);
    let code = node.netns.enter(|| -> Result<i32> {
        let (family, kind) = (AddressFamily::NETLINK, SocketType::RAW);
        let socket = net::socket(family, kind, Some(net::netlink::NETFILTER))?;
        net::send(&socket, &message, net::SendFlags::empty())?;
        let mut response = [0; 64];
        let (length, _) = net::recv(&socket, &mut response, net::RecvFlags::empty())?;
        // `struct nlmsgerr` starts with the negated errno.
        let code = response[..length]
            .get(16..20)
            .context("the netlink response is too short")?;
        Ok(i32::from_ne_bytes(code.try_into()?))
    })??;
    ensure!(code == 0, "the conntrack flush failed: {code}");
    Ok(())
}

/// Deletes the nftables table that contains the flowtable, if the agent uses one on this kernel.
pub fn delete_flow_table(node: &Node) -> Result<()> {
    node.netns.run("nft", "add table inet overlay_flows")?;
    node.netns
        .run("nft", "delete table inet overlay_flows")
        .map(drop)
}

/// Deletes all nftables tables, chains and rules of the node.
pub fn flush_firewall(node: &Node) -> Result<()> {
    node.netns.run("nft", "flush ruleset").map(drop)
}

/// Adds a foreign firewall rule that clears the overlay's mark on packets before they reach XFRM.
pub fn add_mark_clearing_rule(node: &Node) -> Result<()> {
    let mut nft = node.netns.command("nft");
    nft.args(["-f", "-"]);
    command::capture_with_input(
        &mut nft,
        "table inet meddler {
           chain pre {
             type filter hook prerouting priority mangle;
             iifname ovl-in meta mark set 0
           }
         }\n",
    )
    .map(drop)
}

/// Removes the rule that [`add_mark_clearing_rule`] added.
pub fn remove_mark_clearing_rule(node: &Node) -> Result<()> {
    node.netns.run("nft", "delete table inet meddler").map(drop)
}

pub fn delete_device(node: &Node, device: &str) -> Result<()> {
    node.netns.ip(&format!("link del {device}")).map(drop)
}

fn abi_directory() -> String {
    format!("v{}", overlay_ebpf::abi::ABI_VERSION)
}
