---
- name: Stop after a failed restart
  ansible.builtin.assert:
    that: ansible_play_hosts_all | map('extract', hostvars) | selectattr('overlay_is_restarting', 'defined')
      | selectattr('overlay_is_restarting') | list | length == 0
    fail_msg: "the restart of a node failed: repair that node and run the playbook again"
    quiet: true
  run_once: true # noqa: run-once[task]

- name: Apply the cluster file
  ansible.builtin.command:
    cmd: >-
      overlay apply --file - --format json {{ '--dry-run' if ansible_check_mode else '' }}
      {{ '--yes' if overlay_close_ports | bool else '' }}
    stdin: "{{ overlay_cluster_file | to_json(ensure_ascii=false) }}"
  delegate_to: "{{ overlay_plan.control or inventory_hostname }}"
  run_once: true # noqa: run-once[task]
  register: overlay_applied
  check_mode: false
  changed_when: (overlay_applied.stdout | default('{}', true) | from_json).changes | default([]) | length > 0
  when: overlay_plan.has_apply or not ansible_check_mode

- name: Report the changes
  ansible.builtin.debug:
    msg: "{{ overlay_report.changes | map('overlay_describe_change', ansible_diff_mode) | flatten + overlay_report.warnings }}"
  vars:
    overlay_report: "{{ overlay_applied.stdout | from_json }}"
  run_once: true # noqa: run-once[task]
  when: overlay_applied is changed # noqa: no-handler

- name: Report the objects that no manager can compare yet
  ansible.builtin.debug:
    msg:
      networks: "{{ overlay_networks | overlay_present }}"
      routes: "{{ overlay_routes | overlay_present }}"
      services: "{{ overlay_services | overlay_present }}"
      policies: "{{ overlay_policies | overlay_present }}"
  run_once: true # noqa: run-once[task]
  changed_when: overlay_plan.founder is truthy
  when: overlay_applied is skipped and (overlay_networks + overlay_routes + overlay_services + overlay_policies) | overlay_present | length > 0

# The manager that ran the command may be a worker now.
- name: Compare the inventory with the new managers
  ansible.builtin.include_tasks: survey.yml
  when: overlay_applied is changed and overlay_plan.evict | length > 0 and not ansible_check_mode
