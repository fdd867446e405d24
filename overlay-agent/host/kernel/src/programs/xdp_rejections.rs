//! Tracks the devices whose driver rejected the XDP program.

use std::collections::BTreeMap;

use crate::devices::links::LinkDevice;

/// The observable device attributes that can affect whether a driver accepts an XDP program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DeviceFingerprint {
    index: u32,
    mtu: u32,
    /// ID of the attached XDP program, or 0 if there is none.
    program: u32,
}

impl DeviceFingerprint {
    fn from_device(device: &LinkDevice) -> Self {
        Self {
            index: device.index,
            mtu: device.mtu,
            program: device.xdp_program,
        }
    }
}

/// The devices that rejected the XDP program, keyed by name, with the error message.
#[derive(Debug, Default)]
pub(crate) struct XdpRejections(BTreeMap<String, (DeviceFingerprint, String)>);

impl XdpRejections {
    pub(crate) fn record(&mut self, device: &LinkDevice, reason: String) {
        let rejection = (DeviceFingerprint::from_device(device), reason);
        self.0.insert(device.name.clone(), rejection);
    }

    /// Returns the reason for which the device rejected the program, unless the device has changed
    /// since.
    pub(crate) fn reason_for(&self, device: &LinkDevice) -> Option<&str> {
        let (fingerprint, reason) = self.0.get(&device.name)?;
        (*fingerprint == DeviceFingerprint::from_device(device)).then_some(reason)
    }

    /// Returns the rejection reasons that still apply to `devices`, keyed by device name.
    pub(crate) fn current_reasons(
        &self,
        devices: &BTreeMap<String, LinkDevice>,
    ) -> BTreeMap<String, String> {
        let names = self.0.keys();
        names
            .filter_map(|name| {
                Some((
                    name.clone(),
                    self.reason_for(devices.get(name)?)?.to_owned(),
                ))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;

    #[test]
    fn xdp_rejection_is_cached_until_device_changes() {
        let mut device = LinkDevice::from_message(&LinkMessage::default());
        device.name = "eth0".to_owned();
        device.mtu = 9000;
        let mut rejections = XdpRejections::default();
        rejections.record(&device, "MTU too large".to_owned());
        assert_eq!(rejections.reason_for(&device), Some("MTU too large"));
        device.mtu = 1500;
        assert_eq!(rejections.reason_for(&device), None);
    }
}
