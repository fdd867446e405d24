//! Where a test binary must hold. A test that needs a kernel feature which this machine lacks runs in a guest.

use std::fmt;

use crate::vm::{Flavour, Kernel};
use crate::{ipsec, ui};

/// A place where tests run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// A guest: a kernel, and which build of it.
    Guest(Flavour, Kernel),
    /// The running kernel.
    Here,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Here => f.write_str("running kernel"),
            Self::Guest(Flavour::Debian, kernel) => write!(f, "QEMU, Linux {kernel}"),
            Self::Guest(Flavour::UserMode, kernel) => write!(f, "user-mode Linux {kernel}"),
        }
    }
}

/// What this machine can do.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    /// Kernel tests and guests need it.
    pub root: bool,
    /// Whether the running kernel has IPsec as the data plane uses it.
    pub ipsec: bool,
}

impl Machine {
    /// Looks at this machine.
    pub fn look(root: bool) -> Self {
        let ipsec = root && ipsec::is_supported();
        if root && !ipsec {
            ui::note(
                "the running kernel does not support IPsec (ESP), so the encryption tests run in \
                 VMs",
            );
        }
        Self { root, ipsec }
    }
}

/// How much is tested where.
#[derive(Debug, Clone, Copy)]
pub struct Breadth<'a> {
    /// Kernels of guests, oldest first.
    pub kernels: &'a [Kernel],
    /// Each on every kernel that can run it.
    pub all_kernels: bool,
    /// Each in one place: the running kernel where it can, else the newest one of a guest.
    pub quick: bool,
    /// Guests run Debian's own kernels, also where user-mode Linux would do.
    pub qemu: bool,
    /// User-mode kernels that are neither cached nor prebuilt.
    pub unbuilt: &'a [Kernel],
}

/// Modules with a test that differs on the oldest kernel, and the test: the programs have other helpers for frames there.
const ON_THE_OLDEST: [(&str, &str); 2] = [
    (
        "encrypted_frames",
        "frames_of_any_ethertype_and_length_pass_over_ipv4_and_ipv6",
    ),
    (
        "plain_frames",
        "frames_of_any_ethertype_and_length_pass_over_ipv4_and_ipv6",
    ),
];

/// Modules with a test of what newer kernels do in another way.
const ON_THE_NEWEST: [(&str, &str); 6] = [
    (
        "encrypted_flows",
        "slow_path_is_taken_once_per_slot_and_lane",
    ),
    // Endpoints are netkit devices there.
    (
        "encrypted_gateways",
        "host_and_owned_subnet_traffic_is_always_encrypted",
    ),
    ("encrypted_services", "service_traffic_is_always_encrypted"),
    (
        "encrypted_docker",
        "docker_container_traffic_is_always_encrypted",
    ),
    (
        "encrypted_no_repeated_nonce",
        "no_nonce_repeats_under_gso_load_on_several_lanes",
    ),
    (
        "encrypted_no_repeated_nonce",
        "no_nonce_repeats_with_packet_sockets_and_vnet_headers",
    ),
];

/// The processors of its guest.
pub fn cpus(name: &str) -> u32 {
    if name == "vm_cpu_steering" { 4 } else { 1 }
}

/// Whether it runs in a guest whose time counts instructions.
pub fn counts(name: &str) -> bool {
    name.starts_with("counted_")
}

/// The places for a binary of this name; none if they need root.
///
/// A user-mode kernel takes about seven minutes to build. That pays off for the kernel that runs most tests, and for the
/// newest one, whose tests start whole clusters. The few tests for an older unbuilt kernel run on Debian's build in QEMU.
pub fn of(name: &str, machine: &Machine, breadth: Breadth<'_>) -> Vec<Place> {
    let needs_user_mode = |kernel| {
        breadth.all_kernels
            || breadth.kernels.iter().max() == Some(&kernel)
            || kernel == Kernel::Newest
    };
    let places = preferred(name, machine, breadth)
        .into_iter()
        .map(|place| match place {
            Place::Guest(Flavour::UserMode, kernel)
                if breadth.unbuilt.contains(&kernel) && !needs_user_mode(kernel) =>
            {
                Place::Guest(Flavour::Debian, kernel)
            }
            place => place,
        });
    sorted(places.collect())
}

/// The places for a binary of this name if every user-mode kernel is available.
fn preferred(name: &str, machine: &Machine, breadth: Breadth<'_>) -> Vec<Place> {
    let Breadth {
        kernels,
        all_kernels,
        quick,
        qemu,
        unbuilt: _,
    } = breadth;
    let prefix = name.split('_').next().unwrap_or_default();
    if !matches!(
        prefix,
        "counted" | "docker" | "kernel" | "plain" | "encrypted" | "vm"
    ) {
        return vec![Place::Here];
    }
    if !machine.root {
        return Vec::new();
    }
    let flavour = match prefix {
        "plain" | "encrypted" | "vm" if !qemu => Flavour::UserMode,
        _ => Flavour::Debian,
    };
    let (oldest, newest) = (kernels.iter().min().copied(), kernels.iter().max().copied());
    let guest = |flavour| move |kernel| Place::Guest(flavour, kernel);
    match name {
        // Only there are system calls fast enough for Kubernetes.
        "vm_netkit" | "encrypted_kubernetes" => return vec![Place::Guest(flavour, Kernel::Newest)],
        // User-mode Linux has one processor, and no NIC.
        "vm_cpu_steering" => return Vec::from_iter(newest.map(guest(Flavour::Debian))),
        _ => {}
    }
    let here = match prefix {
        "docker" | "kernel" | "plain" => true,
        "encrypted" => machine.ipsec,
        // What would disturb this machine, such as unloading modules, or needs a time of its own.
        _ => false,
    };
    let mut places = Vec::from_iter(here.then_some(Place::Here));
    if quick {
        // Without IPsec the running kernel refuses half of what `kernel` tests try.
        if !here || (prefix == "kernel" && !machine.ipsec) {
            places.extend(newest.map(guest(flavour)));
        }
        return places;
    }
    if all_kernels {
        let flavour = match name {
            "kernel_netlink" | "kernel_bpf_pins" => Flavour::UserMode,
            // Debian's own modules.
            "vm_modules" => Flavour::Debian,
            _ => flavour,
        };
        places.extend(kernels.iter().copied().map(guest(flavour)));
        return places;
    }
    match name {
        // The verifier of each kernel judges them.
        "kernel_verified_insns" => {
            places.extend(kernels.iter().copied().map(guest(Flavour::Debian)));
        }
        // They ask the kernel which helpers it has.
        "kernel_programs" => places.extend(oldest.map(guest(Flavour::Debian))),
        // XFRM is what the running kernel may lack.
        "kernel_netlink" => places.extend(newest.map(guest(Flavour::UserMode))),
        // Before TCX, programs are attached in another way.
        "kernel_bpf_pins" => places.extend(oldest.map(guest(Flavour::UserMode))),
        _ if !here => places.extend(newest.map(guest(flavour))),
        // They need nothing that the running kernel lacks.
        _ => {}
    }
    if ON_THE_OLDEST.iter().any(|(module, _)| *module == name) {
        places.extend(oldest.map(guest(flavour)));
    }
    if kernels == Kernel::ALL && ON_THE_NEWEST.iter().any(|(module, _)| *module == name) {
        places.push(Place::Guest(Flavour::UserMode, Kernel::Newest));
    }
    places
}

/// Whether a test of a module runs in a place: of some modules, further kernels run only what differs.
pub fn runs(name: &str, test: &str, place: Place, breadth: Breadth<'_>) -> bool {
    let Place::Guest(_, kernel) = place else {
        return true;
    };
    if breadth.quick || breadth.all_kernels || breadth.kernels.iter().max() == Some(&kernel) {
        return true;
    }
    let differing = match kernel {
        Kernel::Newest => ON_THE_NEWEST.as_slice(),
        _ => ON_THE_OLDEST.as_slice(),
    };
    let mut differs = differing
        .iter()
        .filter(|(module, _)| *module == name)
        .peekable();
    differs.peek().is_none() || differs.any(|(_, only)| test.ends_with(only))
}

fn sorted(mut places: Vec<Place>) -> Vec<Place> {
    places.sort();
    places.dedup();
    places
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Flavour::{Debian, UserMode};
    use super::Kernel::{V6_1, V6_12};
    use super::Place::{Guest, Here};
    use super::*;

    const NO_IPSEC: Machine = Machine {
        root: true,
        ipsec: false,
    };
    const IPSEC: Machine = Machine {
        root: true,
        ipsec: true,
    };
    const ONCE: Breadth<'_> = Breadth {
        kernels: &Kernel::ALL,
        all_kernels: false,
        quick: false,
        qemu: false,
        unbuilt: &[],
    };
    const QUICK: Breadth<'_> = Breadth {
        quick: true,
        ..ONCE
    };

    #[test]
    fn each_test_runs_once_and_again_where_a_kernel_makes_a_difference() {
        let (oldest, newest) = (Guest(UserMode, V6_1), Guest(UserMode, V6_12));
        for (name, machine, places) in [
            ("plain_tcp", NO_IPSEC, &[Here][..]),
            ("docker_daemon", IPSEC, &[Here]),
            ("encrypted_host", NO_IPSEC, &[newest]),
            ("encrypted_host", IPSEC, &[Here]),
            (
                "encrypted_flows",
                IPSEC,
                &[Guest(UserMode, Kernel::Newest), Here],
            ),
            ("plain_frames", NO_IPSEC, &[oldest, Here]),
            ("encrypted_frames", NO_IPSEC, &[oldest, newest]),
            ("kernel_netlink", NO_IPSEC, &[newest, Here]),
            ("kernel_bpf_pins", NO_IPSEC, &[oldest, Here]),
            ("kernel_programs", NO_IPSEC, &[Guest(Debian, V6_1), Here]),
            (
                "kernel_verified_insns",
                NO_IPSEC,
                &[Guest(Debian, V6_1), Guest(Debian, V6_12), Here],
            ),
        ] {
            assert_eq!(of(name, &machine, ONCE), places, "{name}");
        }
    }

    #[test]
    fn of_a_module_further_kernels_run_what_differs() {
        let (oldest, newest) = (Guest(UserMode, V6_1), Guest(UserMode, V6_12));
        for (place, tests) in [
            (oldest, &ON_THE_OLDEST[..]),
            (Guest(UserMode, Kernel::Newest), &ON_THE_NEWEST),
        ] {
            for (module, test) in tests {
                let source =
                    std::fs::read_to_string(format!("../tests/tests/{module}.rs")).unwrap();
                assert!(source.contains(&format!("fn {test}(")), "{test}");
                assert!(runs(module, test, place, ONCE) && !runs(module, "other", place, ONCE));
            }
        }
        assert!(runs("plain_frames", "other", Here, ONCE));
        assert!(runs("encrypted_frames", "other", newest, ONCE));
        let oldest_alone = Breadth {
            kernels: &[V6_1],
            ..ONCE
        };
        assert!(runs("encrypted_frames", "other", oldest, oldest_alone));
    }

    #[test]
    fn a_first_run_builds_two_kernels_and_still_tests_every_version() {
        let first = Breadth {
            unbuilt: &[V6_1, V6_12, Kernel::Newest],
            ..ONCE
        };
        let versions = |places: Vec<Place>| -> BTreeSet<Option<Kernel>> {
            let version = |place| match place {
                Guest(_, kernel) => Some(kernel),
                Here => None,
            };
            places.into_iter().map(version).collect()
        };
        let mut built = BTreeSet::new();
        for entry in std::fs::read_dir("../tests/tests").unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap();
            let places = of(name, &NO_IPSEC, first);
            built.extend(
                places
                    .iter()
                    .copied()
                    .filter(|it| matches!(it, Guest(UserMode, _))),
            );
            assert_eq!(
                versions(places),
                versions(of(name, &NO_IPSEC, ONCE)),
                "{name}"
            );
        }
        assert_eq!(
            built,
            BTreeSet::from([Guest(UserMode, V6_12), Guest(UserMode, Kernel::Newest)])
        );
    }

    #[test]
    fn all_kernels_run_what_they_can() {
        let all = Breadth {
            all_kernels: true,
            ..ONCE
        };
        assert_eq!(
            of("encrypted_host", &NO_IPSEC, all),
            [Guest(UserMode, V6_1), Guest(UserMode, V6_12)]
        );
        assert_eq!(
            of("kernel_programs", &NO_IPSEC, all),
            [Guest(Debian, V6_1), Guest(Debian, V6_12), Here]
        );
    }

    #[test]
    fn what_unloads_modules_or_counts_instructions_runs_in_guests_only() {
        for breadth in [ONCE, QUICK] {
            assert_eq!(of("vm_modules", &IPSEC, breadth), [Guest(UserMode, V6_12)]);
        }
        for breadth in [ONCE, QUICK] {
            let places = of("counted_paths", &IPSEC, breadth);
            assert_eq!(places, [Guest(Debian, V6_12)]);
        }
    }

    #[test]
    fn debians_kernels_take_the_place_of_user_mode_where_asked_for() {
        let qemu = Breadth { qemu: true, ..ONCE };
        assert_eq!(
            of("encrypted_frames", &NO_IPSEC, qemu),
            [Guest(Debian, V6_1), Guest(Debian, V6_12)]
        );
        assert_eq!(
            of("plain_frames", &NO_IPSEC, qemu),
            [Guest(Debian, V6_1), Here]
        );
    }

    #[test]
    fn quick_takes_one_place_that_has_ipsec() {
        assert_eq!(of("kernel_programs", &IPSEC, QUICK), [Here]);
        assert_eq!(of("plain_frames", &NO_IPSEC, QUICK), [Here]);
        assert_eq!(
            of("encrypted_tcp", &NO_IPSEC, QUICK),
            [Guest(UserMode, V6_12)]
        );
        assert_eq!(of("encrypted_tcp", &IPSEC, QUICK), [Here]);
    }

    /// How the documentation writes a place.
    fn written(place: Place) -> String {
        match place {
            Here => "here".to_owned(),
            Guest(UserMode, kernel) => format!("u{kernel}"),
            Guest(Debian, kernel) => format!("d{kernel}"),
        }
    }

    #[test]
    fn the_documentation_says_of_each_promise_on_which_kernels_it_is_shown() {
        let promises = include_str!("../../../docs/development/promises.md");
        let rows = promises
            .lines()
            .skip_while(|line| !line.starts_with("| promise |"));
        let rows = rows.skip(2).take_while(|line| line.starts_with('|'));
        let mut checked = 0;
        for row in rows {
            let cells: Vec<&str> = row.split(" | ").collect();
            let [_promise, shown_by, on] = cells.as_slice() else {
                panic!("{row}")
            };
            let words = shown_by.split(|c: char| !c.is_alphanumeric() && c != '_');
            let tests = words.filter(|word| word.contains('_') && !word.ends_with('_'));
            let places: BTreeSet<Place> =
                tests.flat_map(|test| of(test, &NO_IPSEC, ONCE)).collect();
            let places: BTreeSet<String> = places.into_iter().map(written).collect();
            let said = on.trim_end_matches(" |").split(", ");
            let said: BTreeSet<String> = said.map(str::to_owned).collect();
            if !places.is_empty() {
                assert_eq!(places, said, "{row}");
                checked += 1;
            }
        }
        assert!(checked > 12, "only {checked} rows name a test");
    }

    #[test]
    fn without_root_only_host_tests_have_a_place() {
        let nobody = Machine::default();
        assert_eq!(of("agent_memory", &nobody, ONCE), [Here]);
        for name in ["kernel_programs", "encrypted_tcp", "counted_paths"] {
            assert_eq!(of(name, &nobody, ONCE), []);
        }
    }
}
