---
# Evicts one running node. The role cannot run `overlay leave` on a host that is not in the inventory.

- name: Report the eviction
  ansible.builtin.debug:
    msg: "node {{ overlay_evicted.name }} evicted"
  run_once: true # noqa: run-once[task]
  changed_when: true
  when: ansible_check_mode

- name: Evict the node from a manager # noqa: run-once[task]
  delegate_to: "{{ overlay_plan.control }}"
  run_once: true
  when: not ansible_check_mode
  block:
    - name: Wait until every manager is reachable and votes
      ansible.builtin.command: overlay status --format json
      register: overlay_status
      until: overlay_status.stdout | overlay_all_managers_vote
      retries: "{{ overlay_retries }}"
      delay: 2
      changed_when: false
      # `failed_when` overrides a failed `until`.
      failed_when: not overlay_status.stdout | overlay_all_managers_vote
      when: overlay_evicted.role == 'manager'

    - name: Evict {{ overlay_evicted.name }}
      ansible.builtin.command: overlay node rm --force --yes {{ overlay_evicted.id }}
      register: overlay_eviction
      changed_when: true

    # The command warns if the node knew the CA's key. The next run must not join a host before then.
    - name: Wait until the CA root is replaced
      ansible.builtin.wait_for:
        timeout: 30
      when: overlay_eviction.stderr | length > 0
