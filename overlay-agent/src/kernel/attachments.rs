//! Programs on devices.
//!
//! Many drivers reset the link at each attempt to attach an XDP program. So a device that refused it is asked again only
//! when it has changed.

use std::collections::BTreeSet;

use overlay_core::dataplane::objects::{Attachment, Change, Program};

use super::{
    host::{BpfAccess, Host, HostError},
    links,
};

/// What runs on the devices. The pins of links whose device is gone are removed, if this process may do that.
pub(super) fn observe(host: &mut Host) -> Result<BTreeSet<Attachment>, HostError> {
    Ok(match &mut host.programs {
        BpfAccess::Owned(bpf) => bpf.observe_attachments()?,
        BpfAccess::ReadOnly(pinned) => pinned.observe_attachments()?,
        BpfAccess::None => BTreeSet::new(),
    })
}

pub(super) async fn apply_change(
    host: &mut Host,
    change: &Change<Attachment>,
) -> Result<(), HostError> {
    match change {
        Change::Set(attachment, ()) if attachment.program.is_xdp() => {
            attach_xdp(host, attachment).await
        }
        Change::Set(attachment, ()) => match host.ifindex(&attachment.device).await {
            // This one is on all devices of the host, and containers of other software take theirs with them at any time.
            Err(HostError::NoDevice(_)) if attachment.program == Program::UnderlayAudit => Ok(()),
            index => Ok(host.bpf_mut()?.attach(attachment, index?)?),
        },
        Change::Remove(attachment) => match host.last_known_ifindex(&attachment.device).await? {
            Some(index) => Ok(host.bpf_mut()?.detach(attachment, index)?),
            // With its device an attachment is gone already.
            None => Ok(()),
        },
    }
}

/// Asks a driver once.
async fn attach_xdp(host: &mut Host, attachment: &Attachment) -> Result<(), HostError> {
    let device = links::get(&host.rtnl, &attachment.device).await?;
    if let Some(reason) = host.xdp_rejections.reason_for(&device) {
        return Err(HostError::PreviouslyRejected(reason.to_owned()));
    }
    let attached = host.bpf_mut()?.attach(attachment, device.index);
    if let Err(error) = &attached {
        // The attempt may have taken a program of the other mode off.
        let device = links::get(&host.rtnl, &attachment.device).await?;
        host.xdp_rejections.record(&device, error.to_string());
    }
    Ok(attached?)
}
