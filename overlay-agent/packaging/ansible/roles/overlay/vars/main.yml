---
# Values that the role derives. Do not set them.

overlay_manager_hosts: "{{ groups['overlay_managers'] | default([]) }}"
overlay_worker_hosts: "{{ groups['overlay_workers'] | default([]) }}"
overlay_is_limited: "{{ (overlay_manager_hosts + overlay_worker_hosts) | difference(ansible_play_hosts_all) | length > 0 }}"
overlay_role: "{{ 'manager' if inventory_hostname in overlay_manager_hosts else 'worker' }}"
overlay_retries: "{{ overlay_timeout | int // 2 }}"
overlay_addresses: "{{ [overlay_advertise_address] | flatten | join(',') | split(',') }}"
overlay_node_arguments: >-
  {{ ['--name', overlay_node_name, '--advertise', overlay_addresses | join(',')]
     + overlay_host.labels.items() | map('join', '=') | map('regex_replace', '^', '--label=') | list }}
# hostvars also has the inventory variables of the managers that `--limit` excludes.
overlay_join_addresses: >-
  {{ overlay_plan.join_addresses
     + overlay_manager_hosts | reject('in', overlay_plan.joining) | map('extract', hostvars, 'overlay_join_address')
       | map('default', '') | select | list }}
overlay_package_path: "{{ lookup('ansible.builtin.first_found', overlay_package) }}"
overlay_package_differs: "{{ overlay_host.wanted_package not in ['', overlay_host.package] }}"
overlay_agent_config: "{{ overlay_config | overlay_merge_config(overlay_transport, overlay_public_addresses) }}"
overlay_manages_config: "{{ overlay_agent_config | length > 0 or overlay_host.config_is_managed }}"
overlay_needs_restart: >-
  {{ overlay_package_differs or overlay_host.agent_is_newer
     or (overlay_manages_config and (overlay_host.config_is_newer
         or overlay_host.config_checksum != overlay_agent_config | overlay_config_text | hash('sha256'))) }}
# Release 0.6 rejects the keys `hosts`, `relays` and `routes`, so the file has them only if the inventory uses them.
overlay_cluster_file: >-
  {{ overlay_cluster_objects | combine({'nodes': overlay_plan.nodes},
     {'hosts': overlay_plan.hosts} if overlay_plan.hosts else {},
     {} if overlay_relays is none else {'relays': overlay_relays | reject('in', overlay_plan.unjoined) | list})
     | overlay_with_routes(overlay_routes, overlay_plan.unjoined if ansible_check_mode else []) }}
overlay_cluster_objects:
  networks: "{{ overlay_networks }}"
  services: "{{ overlay_services }}"
  policies: "{{ overlay_policies }}"
overlay_control_port: "{{ overlay_config.control.port | default(7790) }}"
overlay_ports:
  - "{{ overlay_control_port }}/tcp"
  - "{{ overlay_control_port }}/udp"
  - "{{ overlay_plan.vxlan_port or overlay_vxlan_port }}/udp"
