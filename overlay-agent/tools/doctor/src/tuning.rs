//! Decides which settings can raise the encrypted throughput of a NIC, given what its driver
//! accepts.

use overlay_dataplane::desired::XdpMode;
use overlay_kernel::ethtool::ReceiveQueues;

/// The smallest MTU that counts as jumbo frames. Clouds differ in their exact maximum.
const MIN_JUMBO_MTU: u32 = 8000;

/// The state of a NIC that determines the advice.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nic {
    /// The driver's name in `ethtool -i`. Empty if the query failed.
    pub driver: String,
    pub mtu: u32,
    /// The largest MTU that the driver accepts, if it has a limit.
    pub max_mtu: Option<u32>,
    pub queues: Option<ReceiveQueues>,
    /// Whether the SPI selects the receive queue of ESP, or `None` if the driver does not report it.
    pub hashes_spi: Option<bool>,
    /// Whether large receive offload is enabled.
    pub lro: bool,
}

/// The overlay's settings that determine the advice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TuningSettings {
    pub xdp: XdpMode,
    /// Whether the node sends ESP in UDP to all its peers.
    pub esp_in_udp: bool,
    /// Whether all VTEPs of the node are IPv6 addresses.
    pub ipv6_underlay: bool,
}

impl Default for TuningSettings {
    fn default() -> Self {
        Self {
            xdp: XdpMode::Auto,
            esp_in_udp: false,
            ipv6_underlay: false,
        }
    }
}

/// Whether a driver can select the receive queue of ESP by its SPI.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpiHash {
    /// The driver rejects `rx-flow-hash esp4`, or is not known to accept it.
    Unavailable,
    Always,
    Configurable,
    SomeModels,
}

/// The conditions under which a driver accepts a native XDP program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NativeXdp {
    Unknown,
    /// `xdp = "auto"` attaches the program when it is needed.
    Automatic,
    Supported,
    /// Needs an MTU of at most [`MAX_ENA_XDP_MTU`], and half of the queues unused.
    SmallMtuAndSpareQueues,
    /// Needs LRO off. The MTU limit lies between [`STANDARD_MTU`] and jumbo frames.
    SmallMtuWithoutLro,
    /// Needs a small MTU, and a queue format that only some models have. It is never advised.
    SmallMtuOnSomeModels,
}

const STANDARD_MTU: u32 = 1500;
/// `ENA_XDP_MAX_MTU` (`ena_xdp.h`) with 4 KiB pages, rounded down.
const MAX_ENA_XDP_MTU: u32 = 3400;

/// The capabilities of each known driver, from the source of Linux 6.12. `docs/tuning.md` shows the
/// same table.
const DRIVERS: [(&str, SpiHash, NativeXdp); 9] = {
    use NativeXdp as X;
    use SpiHash as H;
    [
        ("bnxt_en", H::SomeModels, X::Supported),
        ("ena", H::Unavailable, X::SmallMtuAndSpareQueues),
        ("gve", H::Unavailable, X::SmallMtuOnSomeModels),
        ("hv_netvsc", H::Unavailable, X::SmallMtuWithoutLro),
        ("i40e", H::Unavailable, X::Unknown),
        ("ice", H::Unavailable, X::Unknown),
        ("mlx5_core", H::Always, X::Unknown),
        ("virtio_net", H::Unavailable, X::Automatic),
        ("vmxnet3", H::Configurable, X::SmallMtuWithoutLro),
    ]
};

/// Returns the changes that can raise the throughput of the NIC `name`. It omits the changes that
/// are in effect, and those that the driver is not known to accept.
pub fn advise(name: &str, nic: &Nic, settings: TuningSettings) -> Vec<String> {
    let known = DRIVERS.iter().find(|it| it.0 == nic.driver);
    let (hash, xdp) = known.map_or((SpiHash::Unavailable, NativeXdp::Unknown), |it| {
        (it.1, it.2)
    });
    let has_one_queue = nic.queues.is_some_and(|it| it.used == 1);
    let can_use_queues = nic.queues.is_none_or(|it| it.max > 1);
    let hashes_spi = hash == SpiHash::Always || nic.hashes_spi == Some(true);
    let hashes_lanes = can_use_queues && hashes_spi && !settings.esp_in_udp;

    let mut advice = Vec::new();
    if has_one_queue && can_use_queues {
        advice.push(format!(
            "enable more receive queues, without which the NIC cannot distribute ESP (see `ethtool \
             -l {name}`)"
        ));
    }
    if can_use_queues && !hashes_spi && !settings.esp_in_udp {
        advice.extend(hash_advice(name, nic, hash, settings));
    }
    let steering = match hashes_lanes {
        true => None,
        false => steering_advice(name, nic, xdp, settings),
    };
    let involves_xdp = steering.is_some() || settings.xdp == XdpMode::Native;
    advice.extend(steering);
    advice.extend(mtu_advice(nic, xdp, settings, involves_xdp));
    advice
}

/// Advises how to make the NIC deliver each lane to its own receive queue. The agents turn to ESP in
/// UDP by themselves when a CPU is the limit, but that costs more CPU time.
fn hash_advice(name: &str, nic: &Nic, hash: SpiHash, settings: TuningSettings) -> Option<String> {
    let flow = if settings.ipv6_underlay { 6 } else { 4 };
    let by_spi = format!("run `ethtool -N {name} rx-flow-hash esp{flow} sdfn`");
    // A NIC that cannot report its hash fields cannot change them either.
    match nic.hashes_spi.map(|_| hash) {
        // Some versions of vmxnet3 hash the SPI only in IPv4.
        Some(SpiHash::Configurable) if !settings.ipv6_underlay => {
            Some(format!("{by_spi}, so that the NIC distributes ESP by SPI"))
        }
        Some(SpiHash::Configurable | SpiHash::SomeModels) => {
            Some(format!("if this model can hash the SPI, {by_spi}"))
        }
        _ => (nic.driver == "ena").then(|| {
            "set `transport = \"udp\"`, so that EC2 does not limit all ESP between two hosts as one flow"
                .to_owned()
        }),
    }
}

/// Advises how to let the agent steer ESP across CPUs with XDP.
fn steering_advice(
    name: &str,
    nic: &Nic,
    xdp: NativeXdp,
    settings: TuningSettings,
) -> Option<String> {
    let preparation = match xdp {
        _ if settings.xdp == XdpMode::Native => return None,
        NativeXdp::Automatic if settings.xdp != XdpMode::Auto => {
            return Some("set `xdp = \"auto\"` to steer ESP across CPUs".to_owned());
        }
        NativeXdp::Supported => None,
        NativeXdp::SmallMtuAndSpareQueues if nic.mtu <= MAX_ENA_XDP_MTU => {
            let queues = nic.queues.filter(|it| it.max > 1)?;
            let half = queues.max / 2;
            (queues.used > half).then(|| format!("run `ethtool -L {name} combined {half}` and "))
        }
        NativeXdp::SmallMtuWithoutLro if nic.mtu <= STANDARD_MTU => nic
            .lro
            .then(|| format!("run `ethtool -K {name} lro off` and ")),
        _ => return None,
    };
    Some(format!(
        "{}set `xdp = \"native\"` to steer ESP across CPUs, which may reset the link",
        preparation.unwrap_or_default()
    ))
}

/// Advises jumbo frames, and warns if they conflict with native XDP. `involves_xdp` is whether XDP
/// is set or advised.
fn mtu_advice(
    nic: &Nic,
    xdp: NativeXdp,
    settings: TuningSettings,
    involves_xdp: bool,
) -> Option<String> {
    const JUMBO: &str = "use jumbo frames if all hosts and the network between them support them";
    const CONFLICT: &str = "this driver rejects native XDP with jumbo frames";
    let conflicts = involves_xdp
        && matches!(
            xdp,
            NativeXdp::SmallMtuAndSpareQueues
                | NativeXdp::SmallMtuWithoutLro
                | NativeXdp::SmallMtuOnSomeModels
        );
    if nic.mtu >= MIN_JUMBO_MTU {
        return conflicts.then(|| format!("set `xdp = \"auto\"`, because {CONFLICT}"));
    }
    if nic.max_mtu.is_some_and(|max| max < MIN_JUMBO_MTU) {
        return None;
    }
    Some(match (conflicts, settings.xdp) {
        (false, _) => JUMBO.to_owned(),
        // `auto` would keep the attached program.
        (true, XdpMode::Native) => format!("{JUMBO} ({CONFLICT}, so first set `xdp = \"off\"`)"),
        (true, _) => format!("{JUMBO} ({CONFLICT}, so choose one of the two)"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUES: &str = "more receive queues";
    const SPI: &str = "ethtool -N eth0 rx-flow-hash esp4 sdfn";
    const UDP: &str = "transport = \"udp\"";
    const XDP: &str = "xdp = \"native\"";
    const AUTO: &str = "xdp = \"auto\"";
    const JUMBO: &str = "use jumbo frames";
    const CONFLICT: &str = "rejects native XDP with jumbo frames";

    fn nic(driver: &str) -> Nic {
        Nic {
            driver: driver.to_owned(),
            mtu: 1500,
            max_mtu: Some(9000),
            queues: Some(ReceiveQueues { used: 8, max: 8 }),
            hashes_spi: Some(false),
            lro: false,
        }
    }

    fn advice_after(driver: &str, change: fn(&mut Nic, &mut TuningSettings)) -> String {
        let (mut nic, mut settings) = (nic(driver), TuningSettings::default());
        change(&mut nic, &mut settings);
        advise("eth0", &nic, settings).join("; ")
    }

    fn topics(advice: &str) -> Vec<&'static str> {
        let all = [QUEUES, SPI, UDP, XDP, AUTO, JUMBO, CONFLICT];
        all.into_iter().filter(|it| advice.contains(*it)).collect()
    }

    #[test]
    fn each_driver_gets_only_advice_that_it_accepts() {
        // The advice with an MTU of 1500, and with jumbo frames.
        let cases: [(&str, &[&str], &[&str]); 10] = [
            ("bnxt_en", &[SPI, XDP, JUMBO], &[SPI, XDP]),
            ("ena", &[UDP, XDP, JUMBO, CONFLICT], &[UDP]),
            ("gve", &[JUMBO], &[]),
            ("hv_netvsc", &[XDP, JUMBO, CONFLICT], &[]),
            ("i40e", &[JUMBO], &[]),
            ("ice", &[JUMBO], &[]),
            ("mlx5_core", &[JUMBO], &[]),
            ("virtio_net", &[JUMBO], &[]),
            ("vmxnet3", &[SPI, XDP, JUMBO, CONFLICT], &[SPI]),
            ("unknown", &[JUMBO], &[]),
        ];
        for (driver, standard, jumbo) in cases {
            let advice = advice_after(driver, |_, _| {});
            assert_eq!(topics(&advice), standard, "{driver}: {advice}");
            assert_eq!(advice.contains("EC2"), driver == "ena", "{advice}");
            let advice = advice_after(driver, |nic, _| nic.mtu = 8896);
            assert_eq!(topics(&advice), jumbo, "{driver}: {advice}");
        }
    }

    #[test]
    fn settings_in_effect_are_not_advised() {
        for (driver, ..) in DRIVERS {
            let advice = advice_after(driver, |nic, settings| {
                nic.max_mtu = Some(1500);
                settings.xdp = XdpMode::Native;
                settings.esp_in_udp = true;
            });
            assert_eq!(advice, "", "{driver}");
        }
        let advice = advice_after("vmxnet3", |nic, _| nic.hashes_spi = Some(true));
        assert_eq!(topics(&advice), [JUMBO]);
    }

    #[test]
    fn native_xdp_advice_includes_the_conditions_of_the_driver() {
        assert!(advice_after("ena", |_, _| {}).contains("`ethtool -L eth0 combined 4` and set"));
        let spare = advice_after("ena", |nic, _| {
            nic.queues = Some(ReceiveQueues { used: 4, max: 8 });
        });
        assert!(spare.contains(XDP) && !spare.contains("ethtool -L"));
        assert!(!advice_after("hv_netvsc", |_, _| {}).contains("lro off"));
        assert!(advice_after("hv_netvsc", |nic, _| nic.lro = true).contains("lro off` and set"));
        let off = advice_after("virtio_net", |_, settings| settings.xdp = XdpMode::Off);
        assert_eq!(topics(&off), [AUTO, JUMBO]);
    }

    #[test]
    fn conflict_between_native_xdp_and_jumbo_frames_is_reported() {
        for driver in ["ena", "gve", "hv_netvsc", "vmxnet3"] {
            let advice = advice_after(driver, |_, settings| settings.xdp = XdpMode::Native);
            assert!(advice.contains("first set `xdp = \"off\"`"), "{advice}");
            let advice = advice_after(driver, |nic, settings| {
                nic.mtu = 9000;
                settings.xdp = XdpMode::Native;
                settings.esp_in_udp = true;
            });
            assert_eq!(topics(&advice), [AUTO, CONFLICT], "{driver}");
        }
    }

    #[test]
    fn hash_advice_needs_several_queues_and_a_configurable_hash() {
        let single = advice_after("vmxnet3", |nic, _| {
            nic.queues = Some(ReceiveQueues { used: 1, max: 1 });
        });
        assert_eq!(topics(&single), [XDP, JUMBO, CONFLICT]);
        let unused = advice_after("ice", |nic, _| {
            nic.queues = Some(ReceiveQueues { used: 1, max: 8 });
        });
        assert_eq!(topics(&unused), [QUEUES, JUMBO]);
        let fixed = advice_after("vmxnet3", |nic, _| nic.hashes_spi = None);
        assert_eq!(topics(&fixed), [XDP, JUMBO, CONFLICT]);
        let ipv6 = advice_after("vmxnet3", |_, settings| settings.ipv6_underlay = true);
        assert!(
            ipv6.contains("esp6") && ipv6.contains("if this model"),
            "{ipv6}"
        );
    }

    #[test]
    fn tuning_page_lists_every_driver() {
        let page = crate::docs::read("tuning.md");
        for (driver, ..) in DRIVERS {
            assert!(page.contains(&format!("`{driver}`")), "{driver}");
        }
    }
}
