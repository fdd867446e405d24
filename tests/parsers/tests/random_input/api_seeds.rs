//! A valid request body for each call of the local API. The agent's API tests use them too.

/// Pairs of a call's name and its body, in the order of the targets in `api.rs`.
pub const SEEDS: [(&str, &str); 43] = [
    (
        "init",
        r#"{"advertise":["192.0.2.1","2001:db8::1"],"listen":"0.0.0.0:7790","name":"n1","labels":{"zone":"a"},"autolock":true,"key_rotation_interval_seconds":43200,"subnet_pools":[{"net":"10.0.0.0/8","prefix":24}]}"#,
    ),
    ("follow_orchestrator", r#"{"advertise":[],"autolock":true}"#),
    (
        "join",
        r#"{"token":"OVL1-W-EXAMPLE","managers":["192.0.2.1:7790"],"advertise":["192.0.2.2"],"listen":null,"name":null,"labels":{}}"#,
    ),
    ("leave", r#"{"force":true}"#),
    ("unlock", r#"{"key":"OVLKEY-1-EXAMPLE"}"#),
    ("set_autolock", r#"{"enabled":true}"#),
    ("rotate_token", r#"{"expires_in_seconds":3600}"#),
    (
        "restore",
        r#"{"backup":"AAEC/w==","key":"OVLKEY-1-EXAMPLE","advertise":[],"listen":null}"#,
    ),
    (
        "move_store",
        r#"{"etcd":{"endpoints":["https://etcd-1:2379","https://[2001:db8::1]:2379"],"prefix":"/overlay","ca_file":"/ca.pem","cert_file":"/cert.pem","key_file":"/key.pem"}}"#,
    ),
    (
        "create_network",
        r#"{"name":"my-net","vni":4097,"encrypted":true,"attachable":false,"replicate":false,"mtu":1400,"subnets":[{"subnet":"10.0.9.0/24","gateway":"10.0.9.1","ip_range":"10.0.9.0/25","block_prefix":28}],"rules":["node.zone==a"],"labels":{"tier":"web"}}"#,
    ),
    ("update_network", r#"{"description":"the shop's front"}"#),
    (
        "prune_networks",
        r#"{"older_than_seconds":86400,"labels":{"tier":"web"}}"#,
    ),
    (
        "attach",
        r#"{"network":"my-net","name":"web-1","netns":{"path":"/proc/7/ns/net"},"interface":"eth0","mac":"02:42:0a:00:09:02","addresses":["10.0.9.2"],"routes":[{"to":"10.1.0.0/16","via":"10.0.9.1"}],"labels":{},"publish":["8080:80"],"owns":["10.20.0.0/24"],"managed":true}"#,
    ),
    (
        "reserve",
        r#"{"network":"my-net","address":"10.0.9.7","family":"ipv4","owner":"docker"}"#,
    ),
    (
        "update_node",
        r#"{"name":"n2","role":"manager","availability":"drain","labels_add":{"a":"1"},"labels_remove":["b"]}"#,
    ),
    (
        "set_key_policy",
        r#"{"interval_seconds":43200,"grace_seconds":30}"#,
    ),
    (
        "cni",
        r#"{"arguments":[],"environment":{"CNI_COMMAND":"STATUS"},"input":"{}"}"#,
    ),
    (
        "create_service",
        r#"{"name":"web","network":"my-net","addresses":["10.0.9.200"],"ports":["80:8080","53/udp"],"selector":{"app":"web"},"affinity":"client"}"#,
    ),
    ("update_service", r#"{"ports":["443"],"affinity":"none"}"#),
    (
        "create_floating_address",
        r#"{"name":"vip","network":"my-net","addresses":["10.0.9.100"],"endpoints":["lb-1"],"selector":{"app":"lb"}}"#,
    ),
    (
        "flows",
        r#"{"name":["web"],"protocol":["tcp 80"],"port":[80],"verdict":["dropped"],"encryption":["plain"]}"#,
    ),
    (
        "apply_policies",
        r#"{"files":[{"name":"db.yaml","text":"kind: NetworkPolicy\n"}],"network":"my-net","dry_run":true}"#,
    ),
    (
        "remove_policies",
        r#"{"policies":["shop/db"],"network":"my-net"}"#,
    ),
    (
        "set_policy_mode",
        r#"{"mode":"audit","network":"my-net","namespace":"shop"}"#,
    ),
    ("set_host_paths_mode", r#"{"mode":"enforce"}"#),
    (
        "address_identities",
        r#"{"network":"my-net","addresses":["10.0.9.2","fd00::2"]}"#,
    ),
    (
        "trace",
        r#"{"source":"web","destination":"db","port":{"protocol":"udp","number":53},"network":"my-net"}"#,
    ),
    (
        "start_connectivity_test",
        r#"{"encrypted":true,"nodes":["n1"],"subnet":"198.18.0.0/19","egress":{"host":"example.org","port":443},"retry_seconds":5}"#,
    ),
    (
        "start_throughput_test",
        r#"{"nodes":["n1","n2"],"load_milliseconds":500,"subnet":"198.18.0.0/19"}"#,
    ),
    (
        "set_ownable_subnets",
        r#"{"allowed":["10.20.0.0/16","fd00:20::/48"]}"#,
    ),
    (
        "add_manager_addresses",
        r#"{"addresses":["manager.example.org:7790","[2001:db8::1]:7790"]}"#,
    ),
    (
        "preview_restore",
        r#"{"backup":"AAEC/w==","key":"OVLKEY-1-EXAMPLE"}"#,
    ),
    (
        "dry_run",
        r#"{"calls":[{"remove_service":["my-net","web"]},{"remove_network":"my-net"}]}"#,
    ),
    ("update_egress_default", r#"{"enabled":true}"#),
    ("set_allowed_relays", r#"{"nodes":["n1"]}"#),
    (
        "update_host",
        r#"{"name":"db","addresses":["10.0.9.2"],"labels":{"role":"db"},"owns":["192.168.1.0/24"],"dns":true}"#,
    ),
    (
        "assign_host",
        r#"{"node":"n1","network":"my-net","addresses":["10.0.9.2"],"enforce_policies":true}"#,
    ),
    (
        "change_network",
        r#"{"encrypted":true,"mtu":1400,"cut_off":["n2"]}"#,
    ),
    (
        "preview_network_change",
        r#"{"egress":"off","labels_add":{"a":"b"}}"#,
    ),
    ("update_require_encryption", r#"{"enabled":true}"#),
    (
        "create_route",
        r#"{"name":"exit","network":"my-net","to":["0.0.0.0/0"],"via":[{"node":"n1","addresses":["192.0.2.7"]}],"selector":{"app":"a"}}"#,
    ),
    ("update_route", r#"{"except":["10.0.0.0/8"],"selector":{}}"#),
    (
        "apply_routes",
        r#"{"set":[{"name":"a","network":"b","via":[{"node":"n1"}]}],"remove":[["b","c"]]}"#,
    ),
];
