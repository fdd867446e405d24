//! The fuzz targets for Docker plugin calls, the objects and events of Docker's API, and swarm messages.

use std::time::{Duration, UNIX_EPOCH};

use overlay_api::network_options::NetworkOptions;
use overlay_cluster::names::Labels;
use overlay_docker::{
    ContainerDetails, DockerNetwork, EventDecoder, IngressService, InstalledPlugin,
    StoredAddresses, SwarmConfig, SwarmMessage, SwarmNode, SwarmService, SwarmTask, Volume,
    protocol::DriverRequest, tolerant,
};
use overlay_primitives::ownership::Ownership as _;
use overlay_service::declared::DeclaredPorts;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Parses a call, and runs the accessors of the result. The first line is the call's path, and the rest is its body.
pub fn call(bytes: &[u8]) -> bool {
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let name = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
    match DriverRequest::parse(&name, parts.next().unwrap_or_default()) {
        Ok(DriverRequest::CreateNetwork(create) | DriverRequest::AllocateNetwork(create)) => {
            let options = create.options();
            assert!(!options.contains_key("com.docker.network.internal"));
            let given = options.iter();
            let given = given.map(|(name, value)| (name.as_str(), Some(value.as_str())));
            if let Ok(parsed) = NetworkOptions::parse(given) {
                let labels = parsed
                    .label_services(Labels::default())
                    .expect("valid labels");
                assert_eq!(DeclaredPorts::from_labels(&labels), Ok(parsed.published));
            }
            create.pools().count() < bytes.len()
        }
        Ok(DriverRequest::CreateEndpoint(create)) => {
            let labels = create.labels();
            assert!(labels.keys().all(|key| !key.starts_with("com.docker.")));
            create.interface.addresses().len() <= 2
        }
        Ok(DriverRequest::Join(join)) => join.published_ports().len() < bytes.len(),
        Ok(DriverRequest::RequestPool(request)) => request.pool.is_none() || !bytes.is_empty(),
        Ok(_) => true,
        Err(error) => {
            // Docker prints the error on a terminal.
            assert!(!error.to_string().chars().any(char::is_control), "{error}");
            false
        }
    }
}

/// Parses an object of Docker's API as each kind of object that the agent lists.
pub fn object(bytes: &[u8]) -> bool {
    let Ok(object @ Value::Object(_)) = serde_json::from_slice(bytes) else {
        return false;
    };
    if let Some(network) = parse_object::<DockerNetwork>(&object)
        && network.subnets().next().is_some()
    {
        // A network that has lost an option could become unencrypted.
        let options = Some(&object["Options"]).filter(|it| !it.is_null());
        assert_eq!(&json!(network.options), options.unwrap_or(&json!({})));
        let internal = Some(&object["Internal"]).filter(|it| !it.is_null());
        assert_eq!(&json!(network.internal), internal.unwrap_or(&json!(false)));
    }
    parse_object::<ContainerDetails>(&object);
    parse_object::<SwarmService>(&object);
    parse_object::<SwarmTask>(&object);
    for listed in object["Services"]
        .as_object()
        .into_iter()
        .flat_map(|it| it.values())
    {
        if let Ok(service) = tolerant::parse::<IngressService>(listed) {
            let count = |key: &str| listed[key].as_array().map_or(0, Vec::len);
            assert!(!listed.is_object() || service.published().count() <= count("Ports"));
            assert!(!listed.is_object() || service.containers().count() <= count("Tasks"));
        }
    }
    // An object without labels or a command has no mark.
    if let Some(volume) = parse_object::<Volume>(&object) {
        assert!(!volume.is_ours(()) || object["Labels"].is_object());
    }
    if let Some(config) = parse_object::<SwarmConfig>(&object) {
        assert!(!config.is_ours(()) || !object["Spec"].is_null());
    }
    if let Some(plugin) = parse_object::<InstalledPlugin>(&object) {
        assert!(!plugin.is_ours(()) || !object["Config"].is_null());
    }
    if let Ok(stored) = serde_json::from_slice::<StoredAddresses>(bytes) {
        let text = object
            .get("DataPathAddr")
            .expect("a required field")
            .as_str();
        assert_eq!(stored.data_path, text.and_then(|it| it.parse().ok()));
    }
    let has_manager_role = object["Spec"]["Role"].as_str() == Some("manager");
    let node = SwarmNode::from(object);
    assert!(has_manager_role || !(node.is_manager || node.is_reachable));
    true
}

/// Parses the message in the label of a volume.
pub fn message(bytes: &[u8]) -> bool {
    let Ok(message) = serde_json::from_slice::<SwarmMessage>(bytes) else {
        return false;
    };
    let encoded = serde_json::to_string(&message).unwrap();
    let decoded: SwarmMessage = serde_json::from_str(&encoded).unwrap();
    assert_eq!(serde_json::to_string(&decoded).unwrap(), encoded);
    // The name becomes part of the path of a request to Docker.
    let name = message.name();
    assert!(
        name.bytes()
            .all(|it| it.is_ascii_alphanumeric() || it == b'-')
    );
    true
}

/// Decodes an event stream as one chunk, and again in chunks whose size depends on the input.
pub fn events(bytes: &[u8]) -> bool {
    let decode = |size: usize| {
        let mut decoder = EventDecoder::default();
        let chunks = bytes.chunks(size.max(1));
        Vec::from_iter(chunks.flat_map(|it| decoder.push(it).expect("below the limit")))
    };
    let events = decode(bytes.len());
    assert_eq!(events, decode(bytes.len() % 17));
    assert_eq!(
        events.len(),
        bytes.iter().filter(|it| **it == b'\n').count()
    );
    let now = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    assert!(events.iter().all(|it| it.resume_time(now) <= Some(now)));
    events.iter().any(|it| !it.kind.is_empty())
}

/// Asserts that an object with a valid identity parses, whatever its other values are.
fn parse_object<T: DeserializeOwned>(object: &Value) -> Option<T> {
    let identity = ["Id", "ID", "Name"].into_iter();
    let identity = identity.filter_map(|key| Some((key, object[key].as_str()?)));
    let has_identity = T::deserialize(Value::from_iter(identity)).is_ok();
    let parsed = tolerant::parse(object).ok();
    assert_eq!(parsed.is_some(), has_identity);
    parsed
}

/// A network, a container, a service, a task and a node, each with a value in an unexpected format. An
/// ingress network and a node's state file follow.
const OBJECTS: [&str; 7] = [
    r#"{"Name":"blue","Id":"0b","Internal":true,"Options":{"encrypted":""},"IPAM":{"Config":[{"Subnet":"10.0.9.0/24","AuxiliaryAddresses":{"a":""}}]}}"#,
    r#"{"Id":"1","Name":"/web","Config":{"Labels":{"a":null,"b":"c"}},"NetworkSettings":{"Networks":{"blue":{"Aliases":["web",7]}}}}"#,
    r#"{"ID":"s","Version":{"Index":-1},"Spec":{"Name":"web"},"Endpoint":{"Ports":[{"Protocol":"tcp","TargetPort":80}]}}"#,
    r#"{"ID":"t","ServiceID":"s","NetworksAttachments":[{"Network":{"ID":"0b"},"Addresses":["10.0.9.2/24",""]}]}"#,
    r#"{"ID":"n1","Spec":{"Role":"manager","Availability":"active"},"Status":{"State":"ready","Addr":""},"ManagerStatus":{"Reachability":"reachable"}}"#,
    r#"{"Id":"i","Name":"ingress","Services":{"web":{"Ports":["Target: 80, Publish: 8000"],"Tasks":[{"Name":"web.1.a"}]}}}"#,
    r#"{"LocalAddr":"eth0","AdvertiseAddr":"192.0.2.1:2377","DataPathAddr":"10.0.0.1"}"#,
];

/// An invitation, and a request for a promotion.
const MESSAGES: [&str; 2] = [
    r#"{"node":"n1","sent":1800000000000,"content":{"invitation":{"cluster":"07070707070707070707070707070707","incarnation":1,"token":"t","managers":["10.0.0.1:7790"],"evicted":["01010101010101010101010101010101"],"secret":"s"}}}"#,
    r#"{"node":"n1","sent":1800000000000,"content":{"promotion":{"cluster":"07070707070707070707070707070707","member":"01010101010101010101010101010101"}}}"#,
];

/// Two events, and the start of a third.
const EVENTS: &str = r#"{"Type":"container","Action":"rename","Actor":{"ID":"1"},"timeNano":1790000000000000007}
{"Type":"node","Action":"update"}
{"Type":"volume""#;

/// Valid calls: the path, a newline and the body.
pub const SEEDS: [&str; 4] = [
    "/NetworkDriver.CreateNetwork\n{\"NetworkID\":\"0003\",\"Options\":{\"com.docker.network.generic\":{\"encrypted\":\"\",\"publish\":\"web:8000:80\",\"publish-on\":\"edge=yes\"}},\"IPv4Data\":[{\"AddressSpace\":\"ovl\",\"Pool\":\"10.0.9.0/24\",\"Gateway\":\"10.0.9.1/24\"}]}",
    "/NetworkDriver.CreateEndpoint\n{\"NetworkID\":\"3\",\"EndpointID\":\"e\",\"Interface\":{\"Address\":\"10.0.9.2/24\"},\"Options\":{\"tier\":\"web\"}}",
    "/NetworkDriver.Join\n{\"NetworkID\":\"3\",\"EndpointID\":\"e\",\"SandboxKey\":\"/run/docker/netns/1\"}",
    "/IpamDriver.RequestAddress\n{\"PoolID\":\"10.0.9.0/24 10.0.9.0/25\",\"Address\":\"\",\"Options\":null}",
];

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let calls = SEEDS.map(|call| ("docker_call", call.into()));
    let objects = OBJECTS.map(|object| ("docker_object", object.into()));
    let messages = MESSAGES.map(|message| ("docker_message", message.into()));
    let events = [("docker_events", EVENTS.into())];
    let seeds = calls.into_iter().chain(objects).chain(messages);
    seeds.chain(events).collect()
}
