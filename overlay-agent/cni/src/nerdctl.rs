//! Looks up the name of a nerdctl container. nerdctl passes only the host name to CNI plugins.

use std::path::Path;

use crate::files;

/// The key under which the agent receives the name.
pub const AGENT_KEY: &str = "ovl/containerName";
/// The CNI argument that identifies a call from nerdctl.
pub const HOSTNAME_ARGUMENT: &str = "NERDCTL_CNI_DHCP_HOSTNAME=";
const DATA_ROOT: &str = "/var/lib/nerdctl";

/// Returns the name of the container whose CNI container ID, `NAMESPACE-ID`, is `container`.
pub fn container_name(container: &str) -> Option<String> {
    let (namespace, id) = container.rsplit_once('-')?;
    // The data root has one store per containerd socket. A store has one file per name, which holds
    // the container's ID.
    let stores = files::list(Path::new(DATA_ROOT));
    let mut names = stores.flat_map(|store| files::list(&store.join("names").join(namespace)));
    let path = names.find(|path| files::read(path).is_some_and(|found| found == id))?;
    Some(path.file_name()?.to_str()?.to_owned())
}
