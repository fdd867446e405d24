//! Derives the MTU of an overlay network from the MTUs of the underlay routes.

use std::{fmt, net::IpAddr};

use overlay_ebpf::packet::{
    mtu::{
        ESP_ALIGNMENT, ESP_HEADER_LEN, ESP_ICV_LEN, ESP_IV_LEN, ESP_TRAILER_LEN, Encapsulation,
        Family, MIN_INNER_MTU, TUNNEL_LEN, inner_mtu,
    },
    udp,
};

/// How error messages name a [`Path`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathName<'a> {
    /// The route to the peer with this name.
    Peer(&'a str),
    /// The device that holds a local VTEP. Its MTU applies while no route to a peer is known.
    Device(&'a str),
}

impl fmt::Display for PathName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(name) => write!(f, "the path to {name}"),
            Self::Device(name) => write!(f, "device {name}"),
        }
    }
}

/// An underlay path that carries a network's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path<'a> {
    pub name: PathName<'a>,
    pub family: Family,
    /// The largest outer IP packet that the path carries, in bytes.
    pub outer_mtu: u32,
}

/// Why no valid MTU can be chosen for a network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MtuError {
    #[error(
        "{path} has MTU {outer_mtu}, which leaves less than {MIN_INNER_MTU} bytes for the \
         inner packet: {arithmetic}"
    )]
    PathTooSmall {
        path: String,
        outer_mtu: u32,
        arithmetic: String,
    },
    #[error(
        "mtu = {wanted} is too small: IPv4 needs at least {MIN_INNER_MTU} (RFC 791 section 3.2), and \
         IPv6 at least 1280 (RFC 8200 section 5)"
    )]
    ManualTooSmall { wanted: u32 },
    #[error("mtu = {wanted} is too large: {path} has MTU {outer_mtu}, and {arithmetic}")]
    ManualTooLarge {
        wanted: u32,
        path: String,
        outer_mtu: u32,
        arithmetic: String,
    },
}

pub fn family(address: IpAddr) -> Family {
    if address.is_ipv4() {
        Family::V4
    } else {
        Family::V6
    }
}

/// Returns the network's MTU: `manual` if it is given, otherwise the largest inner IP packet that
/// every path can carry. Fails if `manual` is too small for IP or too large for a path.
///
/// Returns `None` if there is neither a path nor a manual value.
pub fn network_mtu<'a>(
    paths: impl IntoIterator<Item = Path<'a>>,
    carrier: Encapsulation,
    manual: Option<u32>,
) -> Result<Option<u32>, MtuError> {
    if let Some(requested) = manual.filter(|&requested| requested < MIN_INNER_MTU) {
        return Err(MtuError::ManualTooSmall { wanted: requested });
    }
    let mut smallest: Option<(u32, Path<'a>)> = None;
    for path in paths {
        let inner = inner_mtu(path.outer_mtu, path.family, carrier).ok_or_else(|| {
            MtuError::PathTooSmall {
                path: path.name.to_string(),
                outer_mtu: path.outer_mtu,
                arithmetic: explain_calculation(path.outer_mtu, path.family, carrier),
            }
        })?;
        if smallest.is_none_or(|(known, _)| inner < known) {
            smallest = Some((inner, path));
        }
    }
    match (smallest, manual) {
        (Some((derived, path)), Some(requested)) if requested > derived => {
            Err(MtuError::ManualTooLarge {
                wanted: requested,
                path: path.name.to_string(),
                outer_mtu: path.outer_mtu,
                arithmetic: explain_calculation(path.outer_mtu, path.family, carrier),
            })
        }
        (_, Some(requested)) => Ok(Some(requested)),
        (derived, None) => Ok(derived.map(|(mtu, _)| mtu)),
    }
}

/// Formats the calculation of [`inner_mtu`] step by step, for error messages.
fn explain_calculation(outer_mtu: u32, family: Family, carrier: Encapsulation) -> String {
    let ip = family.header_len();
    let result = match inner_mtu(outer_mtu, family, carrier) {
        Some(mtu) => mtu.to_string(),
        None => format!("less than {MIN_INNER_MTU}"),
    };
    if let Some(esp) = carrier.esp_len() {
        let ciphertext = outer_mtu.saturating_sub(ip + esp) & !(ESP_ALIGNMENT - 1);
        let udp = match carrier {
            Encapsulation::EspInUdp => format!(" − {} (UDP)", udp::HEADER_LEN),
            Encapsulation::Plain | Encapsulation::Esp => String::new(),
        };
        format!(
            "{outer_mtu} − {ip} (outer IP){udp} − {ESP_HEADER_LEN} (ESP) − {ESP_IV_LEN} (IV) − \
             {ESP_ICV_LEN} (ICV), rounded down to a multiple of {ESP_ALIGNMENT} = {ciphertext}; \
             {ciphertext} − {TUNNEL_LEN} (UDP, VXLAN, Ethernet) − {ESP_TRAILER_LEN} (ESP \
             trailer) = {result}"
        )
    } else {
        format!("{outer_mtu} − {ip} (outer IP) − {TUNNEL_LEN} (UDP, VXLAN, Ethernet) = {result}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ETHERNET: Path<'static> = Path {
        name: PathName::Peer("b"),
        family: Family::V4,
        outer_mtu: 1500,
    };
    const SMALL: Path<'static> = Path {
        name: PathName::Peer("c"),
        family: Family::V6,
        outer_mtu: 1400,
    };

    #[test]
    fn network_mtu_is_minimum_over_paths() {
        assert_eq!(
            network_mtu([ETHERNET], Encapsulation::Esp, None),
            Ok(Some(1416))
        );
        assert_eq!(
            network_mtu([ETHERNET], Encapsulation::Plain, None),
            Ok(Some(1450))
        );
        assert_eq!(
            network_mtu([ETHERNET, SMALL], Encapsulation::Plain, None),
            Ok(Some(1330))
        );
        assert_eq!(network_mtu([], Encapsulation::Plain, None), Ok(None));
    }

    #[test]
    fn manual_mtu_up_to_the_derived_one_is_accepted() {
        assert_eq!(
            network_mtu([ETHERNET], Encapsulation::Esp, Some(1416)),
            Ok(Some(1416))
        );
        assert_eq!(
            network_mtu([ETHERNET], Encapsulation::Esp, Some(1300)),
            Ok(Some(1300))
        );
    }

    #[test]
    fn oversized_manual_mtu_is_rejected_with_calculation() {
        let error = network_mtu([ETHERNET, SMALL], Encapsulation::Esp, Some(1500)).unwrap_err();
        assert_eq!(
            error.to_string(),
            "mtu = 1500 is too large: the path to c has MTU 1400, and 1400 − 40 (outer IP) − 8 (ESP) \
             − 8 (IV) − 16 (ICV), rounded down to a multiple of 4 = 1328; 1328 − 30 (UDP, VXLAN, Ethernet) − \
             2 (ESP trailer) = 1296"
        );
        let error = network_mtu([ETHERNET], Encapsulation::Plain, Some(1451)).unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with("1500 − 20 (outer IP) − 30 (UDP, VXLAN, Ethernet) = 1450")
        );
    }

    #[test]
    fn mtu_error_names_the_device_if_there_is_no_peer() {
        let device = Path {
            name: PathName::Device("eth0"),
            ..ETHERNET
        };
        let error = network_mtu([device], Encapsulation::Plain, Some(1500)).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("large: device eth0 has MTU 1500"), "{text}");
    }

    #[test]
    fn mtu_error_calculation_includes_the_esp_in_udp_header() {
        let error = network_mtu([ETHERNET], Encapsulation::EspInUdp, Some(1416)).unwrap_err();
        assert_eq!(
            error.to_string(),
            "mtu = 1416 is too large: the path to b has MTU 1500, and 1500 − 20 (outer IP) − 8 (UDP) \
             − 8 (ESP) − 8 (IV) − 16 (ICV), rounded down to a multiple of 4 = 1440; 1440 − 30 (UDP, VXLAN, \
             Ethernet) − 2 (ESP trailer) = 1408"
        );
    }

    #[test]
    fn manual_mtu_below_ip_minimum_is_rejected() {
        let error_for = |paths: &[Path<'static>]| {
            network_mtu(paths.iter().copied(), Encapsulation::Plain, Some(67)).unwrap_err()
        };
        for paths in [&[][..], &[ETHERNET]] {
            assert_eq!(error_for(paths), MtuError::ManualTooSmall { wanted: 67 });
        }
        assert_eq!(
            network_mtu([ETHERNET], Encapsulation::Plain, Some(68)),
            Ok(Some(68))
        );
    }

    #[test]
    fn path_too_small_for_any_packet_is_an_error() {
        let tiny = Path {
            outer_mtu: 100,
            ..ETHERNET
        };
        assert!(matches!(
            network_mtu([tiny], Encapsulation::Plain, None),
            Err(MtuError::PathTooSmall { outer_mtu: 100, .. })
        ));
    }
}
