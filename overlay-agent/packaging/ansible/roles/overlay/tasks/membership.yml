---
- name: Report the removal of lost nodes
  ansible.builtin.debug:
    msg: "node {{ item.name }} removed"
  loop: "{{ overlay_plan.remove }}"
  run_once: true # noqa: run-once[task]
  changed_when: true
  when: ansible_check_mode

- name: Report the new node
  ansible.builtin.debug:
    msg: >-
      node {{ overlay_node_name }} {{ 'creates' if inventory_hostname == overlay_plan.founder else 'joins' }}
      the cluster as a {{ overlay_role }}, with the labels {{ overlay_host.labels | to_json }}
  changed_when: true
  when: ansible_check_mode and inventory_hostname in overlay_plan.joining

- name: Change the members of the cluster
  when: not ansible_check_mode
  block:
    # The agent refuses this command until the node is down, and if the quorum needs the node.
    - name: Remove the nodes of lost hosts
      ansible.builtin.command: overlay node rm --yes {{ item.id }}
      loop: "{{ overlay_plan.remove }}"
      loop_control:
        label: "{{ item.name }}"
      delegate_to: "{{ overlay_plan.control or inventory_hostname }}"
      run_once: true # noqa: run-once[task]
      register: overlay_removal
      until: overlay_removal.rc == 0
      retries: "{{ overlay_retries }}"
      delay: 2
      changed_when: true

    - name: Join the new hosts
      ansible.builtin.include_tasks: join.yml
      when: overlay_plan.joining | length > 0

    - name: Compare the inventory with the new members
      ansible.builtin.include_tasks: survey.yml
