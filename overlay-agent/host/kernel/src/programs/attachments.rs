//! Observes and changes which BPF programs are attached to which devices.
//!
//! Many drivers reset the link on every attempt to attach an XDP program. After a device has
//! rejected XDP, the agent therefore retries only when the device has changed.

use std::collections::BTreeSet;

use overlay_dataplane::objects::{Attachment, Change};

use crate::{
    devices::links,
    host::{BpfAccess, Host, HostError, map_sizes},
};

/// Returns the attached BPF programs. If this process owns the data plane, it also unpins the links
/// of deleted devices.
pub(crate) fn observe(host: &mut Host) -> Result<BTreeSet<Attachment>, HostError> {
    Ok(match &mut host.programs {
        BpfAccess::Owned(bpf) => bpf.observe_attachments()?,
        BpfAccess::ReadOnly(pinned) => pinned.observe_attachments()?,
        BpfAccess::None => BTreeSet::new(),
    })
}

pub(crate) async fn apply_change(
    host: &mut Host,
    change: &Change<Attachment>,
) -> Result<(), HostError> {
    match change {
        Change::Set(attachment, ()) if attachment.program.is_xdp() => {
            attach_xdp(host, attachment).await
        }
        Change::Set(attachment, ()) if attachment.program.is_audit() => {
            attach_if_present(host, attachment).await
        }
        Change::Set(attachment, ()) if attachment.program.is_bridge() => {
            let desired = host.desired_sizes;
            let bpf = host.bpf_mut()?;
            let sizes = map_sizes(bpf, &desired);
            bpf.load_bridge_programs(&sizes)?;
            attach_if_present(host, attachment).await
        }
        Change::Set(attachment, ()) => {
            let index = host.ifindex(&attachment.device).await?;
            Ok(host.bpf_mut()?.attach(attachment, index)?)
        }
        Change::Remove(attachment) => match host.last_known_ifindex(&attachment.device).await? {
            Some(index) => Ok(host.bpf_mut()?.detach(attachment, index)?),
            // Deleting the device has already removed the attachment.
            None => Ok(()),
        },
    }
}

/// Attaches a program, unless the device has disappeared. A container runtime can delete a
/// container's devices at any time.
async fn attach_if_present(host: &mut Host, attachment: &Attachment) -> Result<(), HostError> {
    let Some(device) = links::find(&host.rtnl, &attachment.device).await? else {
        return Ok(());
    };
    let attached = host.bpf_mut()?.attach(attachment, device.index);
    if attached.is_err() && links::find(&host.rtnl, &attachment.device).await?.is_none() {
        return Ok(());
    }
    Ok(attached?)
}

/// Attaches an XDP program, unless the device has rejected XDP before and has not changed since.
async fn attach_xdp(host: &mut Host, attachment: &Attachment) -> Result<(), HostError> {
    let device = links::get(&host.rtnl, &attachment.device).await?;
    if let Some(reason) = host.xdp_rejections.reason_for(&device) {
        return Err(HostError::PreviouslyRejected(reason.to_owned()));
    }
    let attached = host.bpf_mut()?.attach(attachment, device.index);
    if let Err(error) = &attached {
        // Read the device again: the failed attempt may have detached a program that ran in the
        // other XDP mode.
        let device = links::get(&host.rtnl, &attachment.device).await?;
        host.xdp_rejections.record(&device, error.to_string());
    }
    Ok(attached?)
}
