---
# These hosts carry no running node, so they can all be set up at the same time.

- name: Install and start the agent
  ansible.builtin.import_tasks: install.yml
  when: overlay_host | overlay_state != 'member'

# The survey that follows explains a host that is still not ready.
- name: Wait for the agent
  ansible.builtin.command: overlay status --format json
  register: overlay_status
  vars:
    overlay_now: "{{ overlay_status.stdout | default('{}', true) | from_json }}"
  until: overlay_now.state | default('') == 'no_cluster' or overlay_now.managers.quorum | default(false)
  retries: "{{ overlay_retries }}"
  delay: 2
  changed_when: false
  failed_when: false
  ignore_errors: true
  when: overlay_host | overlay_state != 'member' and not ansible_check_mode

- name: Compare the inventory with the started hosts
  ansible.builtin.include_tasks: survey.yml
  when: not ansible_check_mode

- name: Check that the agent runs
  ansible.builtin.assert:
    that: overlay_host.status is mapping
    fail_msg: "the agent does not respond: check `journalctl -u overlay-agent`"
    quiet: true
  when: not ansible_check_mode
