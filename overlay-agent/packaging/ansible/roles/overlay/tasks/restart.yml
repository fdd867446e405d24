---
# Restarts one running node. A failure ends the run, so that it cannot spread to the other nodes.

- name: Check that the earlier nodes have restarted
  ansible.builtin.assert:
    that: ansible_play_hosts_all | map('extract', hostvars) | selectattr('overlay_is_restarting', 'defined')
      | selectattr('overlay_is_restarting') | list | length == 0
    fail_msg: "the restart of another node failed, so this node is left unchanged: repair that node and run the playbook again"
    quiet: true

- name: Read the status before the restart
  ansible.builtin.command: overlay status --format json
  register: overlay_status_before
  check_mode: false
  changed_when: false
  failed_when: not overlay_status_before.stdout

- name: Restart the node
  vars:
    overlay_before: "{{ overlay_status_before.stdout | from_json }}"
  block:
    # One or two managers cannot keep a quorum during a restart. Their traffic continues.
    - name: Check that the quorum does not need this manager
      ansible.builtin.assert:
        that: overlay_before.managers.reachable == overlay_before.managers.total
          or (overlay_before.managers.reachable - 1) * 2 > overlay_before.managers.total
        fail_msg: >-
          restarting this manager would lose the quorum, because only {{ overlay_before.managers.reachable }} of
          {{ overlay_before.managers.total }} managers are reachable: start, replace or remove the others first
        quiet: true
      any_errors_fatal: true
      when: overlay_before.node.role == 'manager' and not ansible_check_mode

    - name: Record the start of the restart
      ansible.builtin.set_fact:
        overlay_is_restarting: true

    - name: Install the package and the configuration
      ansible.builtin.import_tasks: install.yml

    - name: Wait until the node is as healthy as before
      ansible.builtin.command: overlay status --format json
      register: overlay_status
      until: overlay_status.stdout | overlay_has_recovered(overlay_before)
      retries: "{{ overlay_retries }}"
      delay: 2
      changed_when: false
      # The exit status also reflects older problems. `failed_when` overrides a failed `until`.
      failed_when: not overlay_status.stdout | overlay_has_recovered(overlay_before)
      when: not ansible_check_mode

    - name: Record the end of the restart
      ansible.builtin.set_fact:
        overlay_is_restarting: false
