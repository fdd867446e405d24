//! The fuzz target for Docker plugin calls.

use overlay_api::network_options::NetworkOptions;
use overlay_cluster::names::Labels;
use overlay_docker::protocol::DriverRequest;
use overlay_service::declared::DeclaredPorts;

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

/// Valid calls: the path, a newline and the body.
pub const SEEDS: [&str; 4] = [
    "/NetworkDriver.CreateNetwork\n{\"NetworkID\":\"0003\",\"Options\":{\"com.docker.network.generic\":{\"encrypted\":\"\",\"publish\":\"web:8000:80\",\"publish-on\":\"edge=yes\"}},\"IPv4Data\":[{\"AddressSpace\":\"ovl\",\"Pool\":\"10.0.9.0/24\",\"Gateway\":\"10.0.9.1/24\"}]}",
    "/NetworkDriver.CreateEndpoint\n{\"NetworkID\":\"3\",\"EndpointID\":\"e\",\"Interface\":{\"Address\":\"10.0.9.2/24\"},\"Options\":{\"tier\":\"web\"}}",
    "/NetworkDriver.Join\n{\"NetworkID\":\"3\",\"EndpointID\":\"e\",\"SandboxKey\":\"/run/docker/netns/1\"}",
    "/IpamDriver.RequestAddress\n{\"PoolID\":\"10.0.9.0/24 10.0.9.0/25\",\"Address\":\"\",\"Options\":null}",
];

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    SEEDS.map(|call| ("docker_call", call.into())).into()
}
