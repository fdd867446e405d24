---
- name: List the rules of ufw
  ansible.builtin.command: ufw show added
  environment:
    LC_ALL: C
  register: overlay_ufw
  check_mode: false
  changed_when: false

# `ufw allow` would replace an administrator's `deny` rule for the same port.
- name: Allow the ports for which ufw has no rule
  ansible.builtin.command: >-
    ufw {{ '--dry-run' if ansible_check_mode else '' }} allow
    {{ 'proto esp from any to any' if overlay_port == 'esp' else overlay_port }} comment overlay
  loop: "{{ overlay_ports + ['esp'] }}"
  loop_control:
    loop_var: overlay_port
  check_mode: false
  changed_when: true
  when: not overlay_ufw.stdout | overlay_ufw_has_rule(overlay_port)
