---
# meta/argument_specs.yml describes each variable in full.

# Variables for each host.

# Path of the Debian package or the RPM on the controller. If empty, the package must already be installed.
overlay_package: ""
overlay_node_name: "{{ inventory_hostname | overlay_default_name }}"
# One IP address, or a list with one IPv4 and one IPv6 address.
overlay_advertise_address: "{{ ansible_host | default(inventory_hostname) }}"
# On a manager, the address at which hosts in other sites reach it, as ADDR or ADDR:PORT.
overlay_join_address: ""
# The settings data_plane.transport (auto, esp or udp) and data_plane.public_addresses.
overlay_transport: auto
overlay_public_addresses: []
# Settings of overlay-agent.toml, such as {log: {level: debug}}.
overlay_config: {}
# All labels of the node. The role removes any other label. Hosts whose labels `site` differ may share an address.
overlay_labels: {}
# The networks to which the host itself is attached, as in `hosts` of a cluster file, without `node`.
overlay_host_networks: []
# auto, ufw, firewalld, nftables or none.
overlay_firewall: auto

# Variables for the cluster. They must be the same on all hosts.

# Items in the format of `overlay apply`. Only an item with `state: absent` removes an object.
overlay_networks: []
overlay_routes: []
overlay_services: []
overlay_policies: []
# Whether the change of a network may close published ports and disconnect attached hosts.
overlay_close_ports: false
# The names of all nodes that may relay. With null, the role keeps the current relays.
overlay_relays: null
# These two variables apply only when the role creates the cluster.
overlay_vxlan_port: 4789
overlay_init_arguments: []
# The role refuses to run if more nodes than this have left the inventory.
overlay_max_removals: 2
# Whether the role ends by checking that every node reaches every other.
overlay_verify: true
# Seconds to wait for a node or the cluster to become ready.
overlay_timeout: 60
