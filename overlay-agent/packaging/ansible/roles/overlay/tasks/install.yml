---
# Installs the package and the configuration, and starts the agent with them.

- name: Report the installation of the package
  ansible.builtin.debug:
    msg: "package overlay: {{ overlay_host.package or 'not installed' }} -> {{ overlay_host.wanted_package }}"
  changed_when: true
  when: overlay_package_differs and ansible_check_mode

- name: Install the package
  when: overlay_package_differs and not ansible_check_mode
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ overlay_package_path }}"
        dest: /var/cache/overlay-ansible.deb
        mode: "0644"
      diff: false
      changed_when: false

    - name: Install the copied package
      ansible.builtin.apt:
        deb: /var/cache/overlay-ansible.deb
  always:
    - name: Delete the copied package
      ansible.builtin.file:
        path: /var/cache/overlay-ansible.deb
        state: absent
      diff: false
      changed_when: false

- name: Write the configuration
  ansible.builtin.copy:
    content: "{{ overlay_agent_config | overlay_config_text }}"
    dest: /etc/overlay/overlay-agent.toml
    owner: root
    group: root
    mode: "0644"
    validate: overlay-agent check-config --config %s
  when: overlay_manages_config

- name: Report the start of the agent
  ansible.builtin.debug:
    msg: the agent would be started or restarted
  changed_when: true
  when: ansible_check_mode and (overlay_needs_restart or not overlay_host.status)

- name: Start the agent
  ansible.builtin.systemd:
    name: overlay-agent
    state: "{{ 'restarted' if overlay_needs_restart else 'started' }}"
  when: not ansible_check_mode
