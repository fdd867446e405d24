//! Putting programs on devices and taking them off.
//!
//! XDP, TCX and netkit are links, pinned as `links/PROGRAM-IFINDEX`: they outlive the agent and change
//! their program atomically. TC programs stand **first** in their chain. Last would see what others
//! make of a packet, but not see it at all if one of them answers `TC_ACT_OK`, which ends the chain:
//! a barrier that other software switches off by an ordinary verdict is none.

use std::{collections::BTreeSet, io, os::fd::AsFd as _};

use overlay_core::dataplane::objects::{Attachment, Program};
use overlay_ebpf::abi::program;

use super::{
    Bpf, clsact,
    error::BpfError,
    hook::{self, Hook, XdpMode},
    pin_root,
    pinned::{PinnedLink, foreign_program, is_in_chain, open_link},
    sys,
};

/// How TC programs are attached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TcHook {
    /// TCX where the kernel has it (6.6), else clsact.
    #[default]
    Auto,
    Tcx,
    Clsact,
}

impl Bpf {
    /// Puts a program on a device of the current network namespace, or its current version in the
    /// place of an older one. Does nothing if it is there.
    ///
    /// # Errors
    ///
    /// [`BpfError::ForeignXdp`] if the device runs another's XDP program; it is left alone.
    pub fn attach(&mut self, attachment: &Attachment, ifindex: u32) -> Result<(), BpfError> {
        match hook::for_program(attachment.program) {
            Hook::Xdp(mode) => self.attach_xdp(attachment, ifindex, mode),
            hook if self.tcx => self.attach_tcx(attachment, ifindex, hook),
            _ => clsact::attach(
                &mut self.netlink()?,
                attachment.program,
                ifindex,
                &attachment.device,
                self.fd(hook::name(attachment.program))?,
            ),
        }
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
                // The kernel runs one mode at a time.
                Some(_) => remove_link(&link)?,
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

    /// The attachment's link, if there is one and its device still exists.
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
                remove_link(&link)?;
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
            // Where containers have netkit devices it runs as they transmit. No other device has that hook.
            Program::EndpointTx => match sys::link_create(fd, ifindex, Hook::Netkit) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENXIO | libc::EINVAL)) => {
                    sys::link_create(fd, ifindex, hook)
                }
                link => link,
            },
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
        // Until it is pinned the link ends with its descriptor: a failure here leaves nothing.
        let path = self.pins.link_path(name, ifindex);
        sys::object_pin(link.as_fd(), &path).map_err(BpfError::pin("pin the BPF link at", path))
    }

    /// Gives a link the current version of its program.
    fn update_link(&self, link: &PinnedLink) -> Result<(), BpfError> {
        if link.info.program == self.id(link.program)? {
            return Ok(());
        }
        sys::link_update(link.fd.as_fd(), self.fd(link.program)?).map_err(BpfError::pin(
            "replace the program of the BPF link at",
            &link.path,
        ))
    }

    /// Modes and ids of the XDP programs on a device.
    fn running_xdp(&self, ifindex: u32) -> Result<Vec<(XdpMode, u32)>, BpfError> {
        let device = self
            .netlink()?
            .device(ifindex)
            .map_err(BpfError::netlink(format!(
                "query the device with ifindex {ifindex}"
            )))?;
        Ok(device.map(|device| device.xdp).unwrap_or_default())
    }

    /// Takes a program off a device; it may be off already, and the device gone.
    pub fn detach(&mut self, attachment: &Attachment, ifindex: u32) -> Result<(), BpfError> {
        let link = self.find_link(attachment, ifindex)?;
        match hook::for_program(attachment.program) {
            Hook::Xdp(mode) => match link {
                // Attaching in another mode took this one off.
                Some(link)
                    if self
                        .running_xdp(ifindex)?
                        .contains(&(mode, link.info.program)) =>
                {
                    remove_link(&link)
                }
                _ => Ok(()),
            },
            _ => {
                if let Some(link) = link {
                    remove_link(&link)?;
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

    /// As [`super::Pinned::observe_attachments`]; and removes the pins of links whose devices are
    /// gone.
    pub fn observe_attachments(&mut self) -> Result<BTreeSet<Attachment>, BpfError> {
        self.unpin_defunct_links()?;
        self.pinned.observe_attachments()
    }

    /// Removes the pins of links whose devices are gone.
    fn unpin_defunct_links(&self) -> Result<(), BpfError> {
        for link in self.links()? {
            if link.info.ifindex == 0 {
                pin_root::unpin(&link.path)?;
            }
        }
        Ok(())
    }

    /// Gives everything that an earlier agent attached the current programs. Each change is atomic:
    /// a packet meets the old version or the new one.
    pub(super) fn update_attachments(&self) -> Result<(), BpfError> {
        for link in self.links()? {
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
            if attached.filter.program != self.id(name)? {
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
pub(super) fn remove_link(link: &PinnedLink) -> Result<(), BpfError> {
    match sys::link_detach(link.fd.as_fd()) {
        // Its device is gone.
        Err(error) if error.raw_os_error() == Some(libc::ENOLINK) => {}
        result => result.map_err(BpfError::pin("detach the BPF link at", &link.path))?,
    }
    pin_root::unpin(&link.path)
}

/// The order in which links go: what sends first, the last barrier last.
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
        // Drivers answer what they like.
        (Hook::Xdp(XdpMode::Native), _) => Some(
            "the driver rejected native XDP; support can depend on the device's MTU and channel \
             count, so set the XDP mode to `generic` or `off` (`xdp` in the settings, or \
             `overlay dataplane load --mode`)",
        ),
        _ => None,
    }
}
