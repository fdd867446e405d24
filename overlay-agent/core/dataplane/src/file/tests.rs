//! Tests for parsing data-plane files and converting them to desired data planes.

use std::sync::LazyLock;

use overlay_policy::{
    Identity, LabelSelector, LabelSet, NamedPort, PolicyId, PolicyMode, PolicyProtocol,
    PolicySource,
};
use proptest::prelude::*;

use super::*;
use crate::{testing, validate};

fn example_text() -> String {
    crate::docs::read("examples/node-1.toml")
}

#[test]
fn documentation_example_is_valid() {
    let file = File::parse(&example_text(), Format::Toml).unwrap();
    let keys: Vec<KeyEntry> = (0..2)
        .flat_map(|lane| {
            [(1, 2), (2, 1), (2, 3)].map(|(sender, receiver)| KeyEntry {
                sender: testing::index(sender),
                receiver: testing::index(receiver),
                epoch: overlay_ebpf::abi::Epoch::new(1),
                slot: overlay_ebpf::abi::Slot::new(1),
                lane: overlay_ebpf::abi::Lane::new(lane).unwrap(),
                key: testing::key(Direction::Out, sender, lane, receiver as u8, 0),
            })
        })
        .collect();
    let desired = file.to_data_plane(&keys).unwrap();
    validate::validate(&desired).unwrap();
    let peer = &desired.peers[&testing::index(2)];
    assert_eq!(
        peer.sas.len(),
        4,
        "keys of other node pairs must be ignored"
    );
    assert_eq!(
        desired.local_endpoints[0].mac.to_string(),
        "02:42:0a:01:00:01"
    );
}

#[test]
fn default_route_takes_family_from_next_hop() {
    let routes = |text: &str| -> Result<Vec<String>, FileError> {
        let text = example_text().replacen("routes = [", &format!("routes = [{text}, "), 1);
        let desired = File::parse(&text, Format::Toml)?.to_data_plane(&[])?;
        let routes = desired.local_endpoints[0].routes.iter();
        Ok(routes.map(Route::to_string).collect())
    };
    let first = |text: &str| routes(text).unwrap()[0].clone();
    let via = |to: &str, via: &str| format!("{{ to = \"{to}\", via = \"{via}\" }}");
    assert_eq!(
        first(&via("default", "10.1.0.254")),
        "0.0.0.0/0 via 10.1.0.254"
    );
    assert_eq!(first(&via("default", "fd00:1::fe")), "::/0 via fd00:1::fe");
    assert_eq!(first("{ to = \"fd00:9::/32\" }"), "fd00:9::/32");
    let invalid = routes("{ to = \"default\" }").unwrap_err().to_string();
    assert!(invalid.contains("write 0.0.0.0/0 or ::/0"), "{invalid}");
    let invalid = routes("{ to = \"10.9.0.0\" }").unwrap_err().to_string();
    assert!(invalid.contains("`10.9.0.0`"), "{invalid}");
}

#[test]
fn netns_parses_as_name_pid_or_path() {
    use crate::desired::NetnsRef;
    let parse = |text: &str| s::Netns::try_from(text.to_owned()).map(|netns| netns.0);
    assert_eq!(parse("web"), Ok(NetnsRef::Name("web".into())));
    assert_eq!(parse("pid:12"), Ok(NetnsRef::Pid(12)));
    assert_eq!(parse("/proc/12/ns/net"), Ok(NetnsRef::Pid(12)));
    for path in ["/run/netns/web", "/proc/self/ns/net", "/proc/12/fd/3"] {
        assert_eq!(parse(path), Ok(NetnsRef::Path(path.into())));
    }
    for invalid in ["", "..", "a/b", "pid:0", "pid:x"] {
        assert!(parse(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn syntax_error_reports_position_and_redacts_keys() {
    let key = "ab".repeat(36);
    for (text, format, line) in [
        (
            format!("[[key]]\nsender = 1\nkey = \"{key}\n"),
            Format::Toml,
            1,
        ),
        (
            format!("{}\nkey = {key}\n", example_text()),
            Format::Toml,
            0,
        ),
        (
            example_text().replacen("index = 1", &format!("index = \"{key}\""), 1),
            Format::Toml,
            0,
        ),
        (format!("{{\"node\":\n\"{key}\"}}"), Format::Json, 2),
        (format!("{{\"node\":\n{key}}}"), Format::Json, 2),
    ] {
        let error = File::parse(&text, format).unwrap_err();
        assert!(!format!("{error}").contains("abab"), "{error}");
        let FileError::Syntax { line: found, .. } = error else {
            panic!("{error}");
        };
        assert!(line == 0 || found >= line, "{error}");
    }
    let unknown = File::parse("[node]\nindx = 1\n", Format::Toml).unwrap_err();
    let unknown = unknown.to_string();
    assert!(
        unknown.starts_with("line 2, column 1: ") && unknown.contains("`indx`"),
        "{unknown}"
    );
}

#[test]
fn json_and_toml_are_equivalent() {
    let file = File::parse(&example_text(), Format::Toml).unwrap();
    let json = serde_json::to_string(&file).unwrap();
    assert_eq!(File::parse(&json, Format::Json).unwrap(), file);
    assert_eq!(Format::detect("x".as_ref(), &json), Format::Json);
    assert_eq!(
        Format::detect("x.conf".as_ref(), &example_text()),
        Format::Toml
    );
}

fn error(text: &str) -> String {
    let base = "[node]\nindex = 1\nname = \"a\"\nvteps = []\n";
    match File::parse(&format!("{base}{text}"), Format::Toml) {
        Ok(file) => file.to_data_plane(&[]).unwrap_err().to_string(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn data_plane_file_errors_include_line_and_remedy() {
    assert!(error("colour = 1\n").contains("line 5"));
    assert!(error("colour = 1\n").contains("unknown field `colour`"));
    let vni = error("[[networks]]\nname = \"blue\"\nvni = 7\n");
    assert!(
        vni.contains("line 7") && vni.contains("use 4096 to 16777215"),
        "{vni}"
    );
    let unknown = error(
        "[[endpoints]]\nnetwork = \"blue\"\nname = \"c\"\nnetns = \"c\"\naddresses = [\"10.0.0.1/24\"]\n",
    );
    assert_eq!(
        unknown,
        "endpoint c: network `blue` is not defined: add it to networks"
    );
    let address = error(
        "[[endpoints]]\nnetwork = \"b\"\nname = \"c\"\nnetns = \"c\"\naddresses = [\"10.0.0.1\"]\n",
    );
    assert!(address.contains("10.0.0.1/24"), "{address}");
    let twice =
        error("[[networks]]\nname = \"a\"\nvni = 5000\n[[networks]]\nname = \"b\"\nvni = 5000\n");
    assert_eq!(twice, "networks `a` and `b` both have VNI 5000: change one");
    let names =
        error("[[networks]]\nname = \"a\"\nvni = 5000\n[[networks]]\nname = \"a\"\nvni = 5001\n");
    assert!(names.contains("rename one"));
}

/// Returns the example of the manual's section on network policies.
fn policy_example() -> &'static str {
    static PAGE: LazyLock<String> =
        LazyLock::new(|| crate::docs::read("reference/data-plane-file.md"));
    let (_, section) = PAGE.split_once("### Network policies").unwrap();
    let (_, code) = section.split_once("```toml\n").unwrap();
    code.split_once("```").unwrap().0
}

fn with_policies(sections: &str) -> DataPlane {
    let file = File::parse(&format!("{}\n{sections}", example_text()), Format::Toml).unwrap();
    file.to_data_plane(&[]).unwrap()
}

#[test]
fn documented_policy_selects_only_the_database() {
    let set = with_policies(policy_example()).policies;
    let selecting = |((vni, _), identity): (&(Vni, MacAddr), &std::sync::Arc<Identity>)| {
        set.selecting(*vni, identity).count()
    };
    let counts: Vec<_> = set.identities.iter().map(selecting).collect();
    assert_eq!(counts, [1, 0, 0]);
    let policy = set.policies.values().next().unwrap();
    assert_eq!(policy.ingress.as_ref().unwrap()[0].peers.len(), 2);
    assert_eq!(policy.egress, None);
}

#[test]
fn mistakes_in_policies_are_rejected() {
    for (right, wrong, message) in [
        ("policies.ingress", "policies.ingres", "`ingres`"),
        (
            "[5432, 5432]",
            "[5432, 80]",
            "policy default/web-to-db: [5432, 80]",
        ),
        ("10.9.0.0/16", "10.9.0.1/16", "write 10.9.0.0/16"),
        ("10.9.1.0/24", "10.8.1.0/24", "is outside 10.9.0.0/16"),
        (
            "00:03",
            "00:01",
            "02:42:0a:01:00:01 in VNI 4096 is listed twice",
        ),
    ] {
        let found = error(&policy_example().replace(right, wrong));
        assert!(found.contains(message), "{found}");
    }
    for section in [
        "[[policies]]\nname = \"a\"\n",
        "[[policy_modes]]\nmode = \"audit\"\n",
    ] {
        assert!(error(&section.repeat(2)).contains("listed twice"));
    }
}

#[test]
fn selector_matches_a_label_of_the_file_that_is_stored_as_a_hash() {
    let set = with_policies("[namespaces.shop]\nteam = \"red and blue\"\n").policies;
    let selector = LabelSelector::from_labels([("team", "red and blue")]);
    assert!(set.namespace_labels("shop").is_selected_by(&selector));
}

#[test]
fn policies_round_trip_with_each_identity_written_once() {
    let mut desired = testing::example();
    let write = |desired: &DataPlane| serde_json::to_string(&DataPlaneAsFile(desired)).unwrap();
    let without = write(&desired);
    for section in [
        "policies",
        "identities",
        "namespaces",
        "policy_modes",
        "policy_connections",
    ] {
        assert!(!without.contains(section), "{section}");
    }

    let (set, elsewhere) = (&mut desired.policies, Some(testing::vni(9999)));
    let (id, policy) = testing::policy(1, 4);
    let id = PolicyId {
        network: elsewhere,
        source: PolicySource::Kubernetes,
        ..id
    };
    set.policies.insert(id, policy.into());
    let mut identity = Identity::from_labels([("role", "replica"), ("note", "# is hashed")]);
    identity.ports.push(NamedPort {
        name: "http".into(),
        protocol: PolicyProtocol::Tcp,
        port: 8080,
    });
    for host in 0..100 {
        let key = (testing::vni(4096), MacAddr::from_ipv4([10, 0, 1, host]));
        set.identities.insert(key, identity.clone().into());
    }
    (set.namespaces).insert("shop".into(), LabelSet::new([("team", "red")]).into());
    (set.modes.scopes).insert((elsewhere, Some("shop".into())), PolicyMode::Audit);
    set.modes.enforces_host_paths = true;
    let text = write(&desired);
    assert_eq!(text.matches("\"replica\"").count(), 1);
    let file = File::parse(&text, Format::Json).unwrap();
    assert_eq!(file.to_data_plane(&[]).unwrap().policies, desired.policies);
}

#[test]
fn subnets_of_a_network_default_to_those_of_its_endpoints_and_round_trip() {
    let mut desired = with_policies("[[policies]]\nname = \"a\"\n");
    let endpoint = desired.local_endpoints[0].clone();
    let network = desired.networks.get_mut(&endpoint.vni).unwrap();
    assert!(
        network
            .subnets
            .contains(&endpoint.subnets().next().unwrap())
    );
    network.subnets.push("fd77::/64".parse().unwrap());
    let text = serde_json::to_string(&DataPlaneAsFile(&desired)).unwrap();
    let file = File::parse(&text, Format::Json).unwrap();
    assert_eq!(file.to_data_plane(&[]).unwrap().networks, desired.networks);
}

#[test]
fn network_is_encrypted_by_default() {
    let text =
        "[node]\nindex = 1\nname = \"a\"\nvteps = []\n[[networks]]\nname = \"a\"\nvni = 5000\n";
    let file = File::parse(text, Format::Toml).unwrap();
    assert!(file.networks[0].encrypted);
}

proptest! {
    #[test]
    fn data_plane_file_parser_never_panics_on_arbitrary_text(text in "\\PC*") {
        let _ = File::parse(&text, Format::Toml);
        let _ = File::parse(&text, Format::Json);
    }

    #[test]
    fn data_plane_file_parser_never_panics_on_a_damaged_example_file(at in 0_usize..4000, garbage in "\\PC{0,4}", cut in 0_usize..8) {
        let chars: Vec<char> = example_text().chars().chain(policy_example().chars()).collect();
        let at = at.min(chars.len());
        let text: String = chars[..at]
            .iter()
            .copied()
            .chain(garbage.chars())
            .chain(chars[(at + cut).min(chars.len())..].iter().copied())
            .collect();
        if let Ok(file) = File::parse(&text, Format::Toml)
            && let Ok(desired) = file.to_data_plane(&[])
        {
            let _ = validate::validate(&desired);
        }
    }
}

#[test]
fn remote_endpoint_that_is_listed_twice_is_rejected() {
    let mut file = File::parse(&example_text(), Format::Toml).unwrap();
    file.remote_endpoints.push(file.remote_endpoints[0].clone());
    let error = file.to_data_plane(&[]).unwrap_err().to_string();
    assert!(error.contains("belongs to remote endpoint"), "{error}");
}
