//! The protocols and file formats that the agent speaks, without I/O.
//!
//! Each module covers one protocol or format: its types, its parser and encoder, and the functions that compute its
//! messages. Logic that can be written without these types belongs in `overlay-agent/core`.
//!
//! | Module | Protocol or format |
//! |---|---|
//! | [`announcement`] | Gratuitous ARP and unsolicited neighbour advertisements |
//! | [`api`] | The local API |
//! | [`cluster_file`] | The file of `overlay apply` |
//! | [`cni`] | CNI and netavark plugin calls |
//! | [`config`] | The agent's configuration file |
//! | [`connectivity`] | The steps and results of `overlay connectivity-test` |
//! | [`dns`] | DNS messages and `resolv.conf` |
//! | [`docker`] | Docker's network and IPAM plugin calls |
//! | [`etcd`] | The calls that managers make to etcd |
//! | [`firewall`] | nftables and iptables listings |
//! | [`grpc`] | The message framing of gRPC |
//! | [`history`] | The record of a host's last hour, and the responses about it |
//! | [`kubernetes_list`] | Responses to Kubernetes list requests |
//! | [`managers`] | Raft messages between managers |
//! | [`metrics`] | Content negotiation for metrics |
//! | [`modprobe`] | `modprobe.d` files and the kernel command line |
//! | [`name_list`] | Long lists of names in messages |
//! | [`network_request`] | The options and subnets of a new network |
//! | [`nftables`] | The netlink protocol of nftables |
//! | [`overview`] | Cluster-wide queries between nodes |
//! | [`policy`] | NetworkPolicy manifests in YAML or JSON |
//! | [`policy_report`] | The API's explanations and summaries of network policies |
//! | [`proc_net`] | The socket tables and counters in `/proc/net` |
//! | [`redaction`] | Secrets in the text of a support bundle |
//! | [`trace`] | The steps and the diagnosis of `overlay trace` |
//!
//! Every parser of external input is in this crate or in `overlay-agent/core`, so `tests/fuzz` builds without the agent.
#![forbid(unsafe_code)]

pub mod api;
