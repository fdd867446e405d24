---
# Every task that handles a join token has `no_log`, and relies on pipelining. Without pipelining,
# Ansible writes a task's arguments to a file on the host.

- name: Create the cluster and join it
  vars:
    ansible_pipelining: true
    ansible_ssh_pipelining: true
  block:
    - name: Find out how Ansible transfers its modules
      ansible.builtin.command:
        argv: [sh, -c, 'tr "\0" " " < /proc/$PPID/cmdline']
      register: overlay_module_process
      changed_when: false
      when: inventory_hostname in overlay_plan.joining

    - name: Refuse to expose a join token
      ansible.builtin.assert:
        that:
          - "'AnsiballZ' not in overlay_module_process.stdout"
          - not lookup('ansible.builtin.config', 'DEFAULT_DEBUG')
        fail_msg: >-
          Ansible would write the join token to a file or to its debug output: unset ANSIBLE_KEEP_REMOTE_FILES and
          ANSIBLE_DEBUG, and use a connection and a become method that support pipelining, such as ssh and sudo
        quiet: true
      when: inventory_hostname in overlay_plan.joining

    # The command prints a join token, which is discarded on the host.
    - name: Create the cluster
      ansible.builtin.command:
        argv: >-
          {{ ['sh', '-c', 'exec "$@" > /dev/null', 'sh', 'overlay', 'init', '--vxlan-port', overlay_vxlan_port | string]
             + overlay_node_arguments + overlay_init_arguments }}
      changed_when: true
      when: inventory_hostname == overlay_plan.founder

    - name: Compare the inventory with the new cluster
      ansible.builtin.include_tasks: survey.yml
      when: overlay_plan.founder is truthy

    - name: Read the join token
      ansible.builtin.command: overlay token show --quiet {{ overlay_role }}
      delegate_to: "{{ overlay_plan.control }}"
      register: overlay_token
      no_log: true
      throttle: 5
      changed_when: false
      failed_when: false
      when: inventory_hostname in overlay_plan.joining

    - name: Join the cluster
      ansible.builtin.command:
        argv: "{{ ['overlay', 'join', '--token-file', '-'] + overlay_node_arguments + overlay_join_addresses }}"
        stdin: "{{ overlay_token.stdout }}"
      register: overlay_join
      no_log: true
      # Hosts in two sites can share an address. The second one is admitted once the first one runs.
      until: overlay_join.rc == 0 or 'site' not in overlay_labels
      retries: 5
      delay: 3
      changed_when: overlay_join.rc == 0
      failed_when: false
      when: inventory_hostname in overlay_plan.joining

    - name: Report a failed join
      ansible.builtin.fail:
        msg: "{{ overlay_token.stderr | default('') or overlay_join.stderr | default('the command did not run') }}"
      when: inventory_hostname in overlay_plan.joining and overlay_join.rc | default(1) != 0
  always:
    # A skipped task also replaces the variable that it registers.
    - name: Discard the join token
      ansible.builtin.debug:
      register: overlay_token
      when: false

    - name: Discard the arguments of the join
      ansible.builtin.debug:
      register: overlay_join
      when: false
