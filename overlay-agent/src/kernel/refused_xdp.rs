//! Tracks the devices whose driver rejected the XDP program.

use std::collections::BTreeMap;

use super::links::LinkDevice;

/// What a driver's answer may depend on, as far as the kernel tells it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Condition {
    index: u32,
    mtu: u32,
    /// The XDP program that runs there; 0 is none.
    program: u32,
}

impl Condition {
    fn of(device: &LinkDevice) -> Self {
        Self {
            index: device.index,
            mtu: device.mtu,
            program: device.xdp_program,
        }
    }
}

/// Devices that refused the XDP program, and why.
#[derive(Debug, Default)]
pub(super) struct RefusedXdp(BTreeMap<String, (Condition, String)>);

impl RefusedXdp {
    pub(super) fn note(&mut self, device: &LinkDevice, why: String) {
        let refusal = (Condition::of(device), why);
        self.0.insert(device.name.clone(), refusal);
    }

    /// Why the device refused the program, if it would again.
    pub(super) fn by(&self, device: &LinkDevice) -> Option<&str> {
        let (condition, why) = self.0.get(&device.name)?;
        (*condition == Condition::of(device)).then_some(why)
    }

    /// All that hold for these devices.
    pub(super) fn among(&self, devices: &BTreeMap<String, LinkDevice>) -> BTreeMap<String, String> {
        let names = self.0.keys();
        names
            .filter_map(|name| Some((name.clone(), self.by(devices.get(name)?)?.to_owned())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;

    #[test]
    fn a_refusal_holds_until_the_device_changes() {
        let mut device = LinkDevice::from_message(&LinkMessage::default());
        device.name = "eth0".to_owned();
        device.mtu = 9000;
        let mut refused = RefusedXdp::default();
        refused.note(&device, "MTU too large".to_owned());
        assert_eq!(refused.by(&device), Some("MTU too large"));
        device.mtu = 1500;
        assert_eq!(refused.by(&device), None);
    }
}
