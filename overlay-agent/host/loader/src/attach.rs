//! Attaches BPF programs to devices and detaches them.
//!
//! XDP, TCX and netkit attachments are BPF links, pinned as `links/PROGRAM-IFINDEX`. They outlive
//! the agent, and their program can be replaced atomically.
//!
//! TC programs are attached **first** in their chain. In last position they would see other
//! programs' changes to a packet, but an earlier program that returns `TC_ACT_OK` would end the
//! chain. Other software could then disable a barrier with an ordinary verdict.

use std::{
    collections::BTreeSet,
    io,
    os::fd::{AsFd as _, BorrowedFd},
    path::Path,
};

use overlay_dataplane::objects::{Attachment, Program};
use overlay_ebpf::abi::program;

use super::{
    Bpf, clsact,
    error::BpfError,
    hook::{self, Hook, XdpMode},
    pin_root,
    pinned::{PinnedLink, foreign_program, is_in_chain, open_link},
    sys,
};

/// The kernel mechanism with which TC programs are attached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TcHook {
    /// TCX if the kernel supports it (Linux 6.6), otherwise clsact.
    #[default]
    Auto,
    Tcx,
    Clsact,
}

impl Bpf {
    /// Attaches a program to a device of the current network namespace, replacing an older version
    /// of the program. Does nothing if the current version is already attached.
    ///
    /// # Errors
    ///
    /// [`BpfError::ForeignXdp`] if other software's XDP program is attached to the device. That
    /// program stays attached.
    pub fn attach(&mut self, attachment: &Attachment, ifindex: u32) -> Result<(), BpfError> {
        let attached = match hook::for_program(attachment.program) {
            Hook::Xdp(mode) => self.attach_xdp(attachment, ifindex, mode),
            hook if self.tcx => self.attach_tcx(attachment, ifindex, hook),
            _ => clsact::attach(
                &mut self.netlink()?,
                attachment.program,
                ifindex,
                &attachment.device,
                self.fd(hook::name(attachment.program))?,
            ),
        };
        attached?;
        if self.may_run_old_programs {
            // The replaced program has cached entries of the old maps under the current generation.
            self.generation.advance()?;
            // It has also allowed connections under the current revision.
            self.policy_maps_mut()?.advance_revision()?;
        }
        Ok(())
    }

    fn attach_tcx(
        &self,
        attachment: &Attachment,
        ifindex: u32,
        hook: Hook,
    ) -> Result<(), BpfError> {
        if let Some(link) = self.find_link(attachment, ifindex)? {
            if !is_in_chain(&link)? {
                return Err(BpfError::OtherNamespace { pin: link.path });
            }
            return self.update_link(&link);
        }
        self.create_link(attachment, ifindex, hook)
    }

    fn attach_xdp(
        &self,
        attachment: &Attachment,
        ifindex: u32,
        mode: XdpMode,
    ) -> Result<(), BpfError> {
        let running = self.running_xdp(ifindex)?;
        if let Some(link) = self.find_link(attachment, ifindex)? {
            match running.iter().find(|(_, id)| *id == link.info.program) {
                None => return Err(BpfError::OtherNamespace { pin: link.path }),
                Some((found, _)) if *found == mode => return self.update_link(&link),
                // A device can run XDP in only one mode at a time.
                Some(_) => remove_link(link.fd.as_fd(), &link.path)?,
            }
        } else if let Some((mode, id)) = running.first() {
            return Err(BpfError::ForeignXdp {
                device: attachment.device.clone(),
                program: foreign_program(*id),
                mode: match mode {
                    XdpMode::Native => "native",
                    XdpMode::Generic => "generic",
                },
            });
        }
        self.create_link(attachment, ifindex, Hook::Xdp(mode))
    }

    /// Returns the attachment's pinned link, if any. A link whose device was deleted is removed
    /// instead.
    fn find_link(
        &self,
        attachment: &Attachment,
        ifindex: u32,
    ) -> Result<Option<PinnedLink>, BpfError> {
        let name = hook::name(attachment.program);
        let path = self.pins.link_path(name, ifindex);
        match open_link(path, name)? {
            Some(link) if link.info.ifindex == ifindex => Ok(Some(link)),
            Some(link) => {
                remove_link(link.fd.as_fd(), &link.path)?;
                Ok(None)
            }
            None => Ok(None),
        }
    }

    fn create_link(
        &self,
        attachment: &Attachment,
        ifindex: u32,
        hook: Hook,
    ) -> Result<(), BpfError> {
        let name = hook::name(attachment.program);
        let fd = self.fd(name)?;
        let link = match attachment.program {
            // On a netkit device, these programs run when the peer transmits. Other devices
            // lack the netkit hook, so fall back to TC ingress.
            Program::EndpointTx | Program::Reentry => {
                match sys::link_create(fd, ifindex, Hook::Netkit) {
                    Err(error)
                        if matches!(error.raw_os_error(), Some(libc::ENXIO | libc::EINVAL)) =>
                    {
                        sys::link_create(fd, ifindex, hook)
                    }
                    link => link,
                }
            }
            _ => sys::link_create(fd, ifindex, hook),
        };
        let link = link.map_err(|source| BpfError::Attach {
            attempt: "attach",
            program: name,
            device: attachment.device.clone(),
            ifindex,
            hook: hook.name(),
            hint: hint(hook, &source),
            source,
        })?;
        // An unpinned link is destroyed when its descriptor closes, so a failure here leaves
        // nothing attached.
        let path = self.pins.link_path(name, ifindex);
        sys::object_pin(link.as_fd(), &path).map_err(BpfError::pin("pin the BPF link at", path))
    }

    /// Replaces a link's program with the current version, if the two differ.
    fn update_link(&self, link: &PinnedLink) -> Result<(), BpfError> {
        if link.info.program == self.id(link.program)? {
            return Ok(());
        }
        sys::link_update(link.fd.as_fd(), self.fd(link.program)?).map_err(BpfError::pin(
            "replace the program of the BPF link at",
            &link.path,
        ))
    }

    /// Returns the mode and program ID of each XDP program on a device.
    fn running_xdp(&self, ifindex: u32) -> Result<Vec<(XdpMode, u32)>, BpfError> {
        let device = self
            .netlink()?
            .device(ifindex)
            .map_err(BpfError::netlink(format!(
                "query the device with ifindex {ifindex}"
            )))?;
        Ok(device.map(|device| device.xdp).unwrap_or_default())
    }

    /// Detaches a program from a device. Succeeds if the program is not attached or the device does
    /// not exist.
    pub fn detach(&mut self, attachment: &Attachment, ifindex: u32) -> Result<(), BpfError> {
        let link = self.find_link(attachment, ifindex)?;
        match hook::for_program(attachment.program) {
            Hook::Xdp(mode) => match link {
                // Remove the link only if it runs in the requested XDP mode. A link in the other
                // mode belongs to a newer attachment that has replaced this one.
                Some(link)
                    if self
                        .running_xdp(ifindex)?
                        .contains(&(mode, link.info.program)) =>
                {
                    remove_link(link.fd.as_fd(), &link.path)
                }
                _ => Ok(()),
            },
            _ => {
                if let Some(link) = link {
                    remove_link(link.fd.as_fd(), &link.path)?;
                }
                clsact::detach(
                    &mut self.netlink()?,
                    attachment.program,
                    ifindex,
                    &attachment.device,
                )
            }
        }
    }

    /// Unpins the links of deleted devices, then calls [`super::PinnedBpf::observe_attachments`].
    pub fn observe_attachments(&mut self) -> Result<BTreeSet<Attachment>, BpfError> {
        self.unpin_defunct_links()?;
        self.pinned.observe_attachments()
    }

    /// Unpins the links whose devices were deleted.
    fn unpin_defunct_links(&self) -> Result<(), BpfError> {
        for link in self.links()? {
            if link.info.ifindex == 0 {
                pin_root::unpin(&link.path)?;
            }
        }
        Ok(())
    }

    /// Switches every attachment of a previous agent to the current programs. Each switch is
    /// atomic: a packet is processed by either the old or the new version.
    pub(super) fn update_attachments(&self) -> Result<(), BpfError> {
        (0..=LAST_UPDATE_STAGE).try_for_each(|stage| self.update_attachments_of(stage))
    }

    fn update_attachments_of(&self, stage: u8) -> Result<(), BpfError> {
        let is_selected = |name: &str| update_stage(name) == stage;
        for link in self.links()? {
            if !is_selected(link.program) || self.program_id(link.program).is_none() {
                continue;
            }
            match self.update_link(&link) {
                _ if link.info.ifindex == 0 => pin_root::unpin(&link.path)?,
                Err(BpfError::Pin { source, .. })
                    if source.raw_os_error() == Some(libc::ENOLINK) =>
                {
                    pin_root::unpin(&link.path)?;
                }
                result => result?,
            }
        }
        let mut netlink = self.netlink()?;
        for attached in clsact::list(&mut netlink)? {
            let name = hook::name(attached.program);
            // An earlier release can remove the pins of the bridge's programs, but not their filters.
            let is_outdated =
                (self.program_id(name)).is_some_and(|id| id != attached.filter.program);
            if is_selected(name) && is_outdated {
                let device = format!("ifindex {}", attached.ifindex);
                clsact::attach(
                    &mut netlink,
                    attached.program,
                    attached.ifindex,
                    &device,
                    self.fd(name)?,
                )?;
            }
        }
        Ok(())
    }
}

/// Detaches a link, even if another process holds it, and removes its pin.
pub(super) fn remove_link(link: BorrowedFd<'_>, path: &Path) -> Result<(), BpfError> {
    match sys::link_detach(link) {
        // `ENOLINK`: the link's device was deleted.
        Err(error) if error.raw_os_error() == Some(libc::ENOLINK) => {}
        result => result.map_err(BpfError::pin("detach the BPF link at", path))?,
    }
    pin_root::unpin(path)
}

const LAST_UPDATE_STAGE: u8 = 2;

/// Returns the stage of an upgrade in which a program is switched.
///
/// `reentry` is first, because its old version drops the packets that the new `underlay_audit` sends
/// through `ovl-hop`. `endpoint_tx` is last, so that the receiving programs already understand the
/// connections that its new version records.
fn update_stage(name: &str) -> u8 {
    match name {
        program::REENTRY => 0,
        program::ENDPOINT_TX => LAST_UPDATE_STAGE,
        _ => 1,
    }
}

/// Returns the sort key for detaching programs. The programs that send overlay traffic are detached
/// first. The `underlay_audit` programs are detached last, because they are the final check that
/// stops unencrypted packets from leaving the host.
pub(super) fn removal_order(name: &str) -> usize {
    if [program::UNDERLAY_AUDIT, program::UNDERLAY_AUDIT_L3].contains(&name) {
        return hook::PROGRAMS.len();
    }
    hook::PROGRAMS
        .iter()
        .position(|known| *known == name)
        .unwrap_or(0)
}

fn hint(hook: Hook, error: &io::Error) -> Option<&'static str> {
    match (hook, error.raw_os_error()?) {
        (_, libc::ENODEV) => Some("the device was deleted"),
        (_, libc::EPERM) => None,
        // Drivers reject native XDP with arbitrary error codes.
        (Hook::Xdp(XdpMode::Native), _) => Some(
            "the driver rejected native XDP; support can depend on the device's MTU and channel \
             count, so set the XDP mode to `generic` or `off` (`xdp` in the settings, or \
             `overlay dataplane load --mode`)",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_switches_reentry_first_and_endpoint_tx_last() {
        for audit in [program::UNDERLAY_AUDIT, program::UNDERLAY_AUDIT_L3] {
            let stages = [program::REENTRY, audit, program::ENDPOINT_TX].map(update_stage);
            assert_eq!(stages, [0, 1, LAST_UPDATE_STAGE]);
        }
    }
}
