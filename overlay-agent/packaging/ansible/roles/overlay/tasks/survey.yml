---
# Sets overlay_host and overlay_plan, and stops all hosts if the plan is not safe.

- name: Inspect the host
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'inspect.sh') }}"]
  register: overlay_inspection
  check_mode: false
  changed_when: false

- name: Record the state of the host
  ansible.builtin.set_fact:
    overlay_host: "{{ overlay_inspection.stdout | from_json | combine(overlay_wanted) }}"

- name: Inspect the managers that the run excludes
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'inspect.sh') }}"]
  loop: "{{ overlay_manager_hosts | difference(ansible_play_hosts_all) }}"
  delegate_to: "{{ item | default(inventory_hostname) }}"
  run_once: true # noqa: run-once[task]
  register: overlay_outside
  ignore_unreachable: true
  check_mode: false
  changed_when: false

- name: Plan the changes
  ansible.builtin.set_fact:
    overlay_plan: >-
      {{ dict(ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, 'overlay_host')))
         | overlay_plan(
             outside=dict(overlay_reached | map(attribute='item') | zip(overlay_reached | map(attribute='stdout') | map('from_json'))),
             names=none if overlay_is_limited else ansible_play_hosts_all | map('extract', hostvars, ['overlay_wanted', 'name']) | list,
             managers=overlay_manager_hosts, workers=overlay_worker_hosts,
             networks=overlay_networks, max_removals=overlay_max_removals | int) }}
  vars:
    overlay_reached: "{{ overlay_outside.results | default([]) | selectattr('stdout', 'defined') | list }}"
  run_once: true # noqa: run-once[task]

- name: Refuse an unsafe plan
  ansible.builtin.fail:
    msg: "{{ overlay_plan.errors }}"
  run_once: true # noqa: run-once[task]
  when: overlay_plan.errors | length > 0
