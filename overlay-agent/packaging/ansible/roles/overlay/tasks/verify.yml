---
# Two nodes have a data path only while both have an endpoint in the same network. Each node
# therefore gets a temporary endpoint.

- name: Probe the paths between the nodes
  vars:
    overlay_probed_networks: "{{ overlay_networks | overlay_probe_networks }}"
    overlay_probe_name: "ansible-probe-{{ overlay_host.status.node.index }}"
    overlay_probing_nodes: >-
      {{ ansible_play_hosts | map('extract', hostvars, ['overlay_host', 'status', 'node'])
         | selectattr('availability', 'eq', 'active') | map(attribute='name') | list }}
    overlay_probe_command: [sh, -c, "{{ lookup('ansible.builtin.file', 'probe.sh') }}", sh]
  block:
    - name: Attach the temporary endpoints
      ansible.builtin.command:
        argv: "{{ overlay_probe_command + ['attach', overlay_probe_name] + overlay_probed_networks }}"
      changed_when: false
      when: overlay_probed_networks | length > 0 and overlay_node_name in overlay_probing_nodes

    - name: Probe the other nodes
      ansible.builtin.command: overlay ping --all --format json
      register: overlay_ping
      until: not overlay_ping | overlay_unreachable_pairs(overlay_node_name, overlay_probing_nodes, overlay_probed_networks | length)
      # A probe without a response takes several seconds.
      retries: "{{ [overlay_timeout | int // 6, 1] | max }}"
      delay: 1
      changed_when: false
      ignore_errors: true

    - name: Record the pairs without a path
      ansible.builtin.set_fact:
        overlay_failed_pairs: >-
          {{ overlay_ping | overlay_unreachable_pairs(overlay_node_name, overlay_probing_nodes, overlay_probed_networks | length) }}
  always:
    - name: Detach the temporary endpoints
      ansible.builtin.command:
        argv: "{{ overlay_probe_command + ['detach', overlay_probe_name] + overlay_probed_networks }}"
      changed_when: false
      when: overlay_probed_networks | length > 0

- name: Report the pairs without a path
  ansible.builtin.fail:
    msg: "{{ overlay_pairs }}"
  vars:
    overlay_pairs: "{{ ansible_play_hosts | map('extract', hostvars, 'overlay_failed_pairs') | flatten }}"
  run_once: true # noqa: run-once[task]
  when: overlay_pairs | length > 0
