---
- name: Check that all hosts run together
  ansible.builtin.assert:
    that: ansible_play_batch | length == ansible_play_hosts | length
    fail_msg: "the role restarts the agents one at a time by itself: remove `serial` from the play"
    quiet: true

# This task needs no connection, so it also records the names of unreachable hosts.
- name: Record the wanted node
  ansible.builtin.set_fact:
    overlay_wanted:
      name: "{{ overlay_node_name }}"
      addresses: "{{ overlay_addresses }}"
      labels: "{{ dict(overlay_labels.keys() | zip(overlay_labels.values() | map('string') | map('regex_replace', '^True$', 'true')
        | map('regex_replace', '^False$', 'false'))) }}"
      host_networks: "{{ overlay_host_networks }}"
      wanted_package: "{{ overlay_package_path | overlay_package_version if overlay_package else '' }}"

- name: Compare the inventory with the cluster
  ansible.builtin.import_tasks: survey.yml

- name: Validate the networks, services and policies
  ansible.builtin.command:
    cmd: overlay apply --file - --dry-run
    stdin: "{{ overlay_cluster_objects | to_json(ensure_ascii=false) }}"
  delegate_to: "{{ overlay_plan.control or inventory_hostname }}"
  run_once: true # noqa: run-once[task]
  when: overlay_plan.has_apply
  changed_when: false

- name: Open the ports in the firewall
  ansible.builtin.include_tasks: "firewall_{{ item }}.yml"
  loop: "{{ [overlay_firewall] if overlay_firewall != 'auto' else overlay_detected_firewalls }}"
  when: item != 'none'
  vars:
    overlay_detected_firewalls: >-
      {{ (['ufw'] if overlay_host.ufw else []) + (['firewalld'] if overlay_host.firewalld else [])
         + (['nftables'] if overlay_host.nftables | overlay_dropping_chains else []) }}

- name: Set up the hosts that are not running nodes
  ansible.builtin.include_tasks: start.yml
  when: overlay_plan.has_stopped_hosts

- name: Create the cluster, remove lost nodes and join new hosts
  ansible.builtin.include_tasks: membership.yml
  when: overlay_plan.joining | length > 0 or overlay_plan.remove | length > 0

# Ansible runs includes with different loop items one after the other.
- name: Upgrade and reconfigure the nodes one at a time
  ansible.builtin.include_tasks: restart.yml
  loop: ["{{ inventory_hostname }}"]
  loop_control:
    loop_var: overlay_restarting_host
  when: overlay_host | overlay_state == 'member' and overlay_needs_restart

- name: Apply the roles, labels, networks, routes, services and policies
  ansible.builtin.import_tasks: apply.yml

- name: Evict the running nodes that left the inventory
  ansible.builtin.include_tasks: evict.yml
  loop: "{{ overlay_plan.evict }}"
  loop_control:
    loop_var: overlay_evicted
    label: "{{ overlay_evicted.name }}"

- name: Report postponed evictions
  ansible.builtin.debug:
    msg: "{{ overlay_plan.postponed | join(', ') }} left the inventory, and will be evicted by a run that reaches every host"
  run_once: true # noqa: run-once[task]
  when: overlay_plan.postponed | length > 0

- name: Check that every node reaches every other
  ansible.builtin.include_tasks: verify.yml
  when: overlay_verify | bool and not ansible_check_mode
