---
# Installs the package and the configuration, and starts the agent with them.

- name: Report the installation of the package
  ansible.builtin.debug:
    msg: "package overlay: {{ overlay_host.package or 'not installed' }} -> {{ overlay_host.wanted_package }}"
  changed_when: true
  when: overlay_package_differs and ansible_check_mode

- name: Install the package
  when: overlay_package_differs and not ansible_check_mode
  vars:
    overlay_format: "{{ overlay_package_path | overlay_package_format }}"
    overlay_package_copy: /var/cache/overlay-ansible.{{ overlay_format }}
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ overlay_package_path }}"
        dest: "{{ overlay_package_copy }}"
        mode: "0644"
      diff: false
      changed_when: false

    - name: Install the copied package with apt
      ansible.builtin.apt:
        deb: "{{ overlay_package_copy }}"
      when: overlay_format == 'deb'

    # The module `dnf` ignores the host's `localpkg_gpgcheck`, and needs ansible-core 2.15 for DNF 5.
    - name: Install the copied package with dnf
      ansible.builtin.command: dnf install --assumeyes {{ overlay_package_copy }}
      changed_when: true
      when: overlay_format == 'rpm'
  always:
    - name: Delete the copied package
      ansible.builtin.file:
        path: "{{ overlay_package_copy }}"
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
    # A new node must return after a reboot. An existing node keeps the administrator's setting.
    enabled: "{{ true if overlay_host | overlay_state == 'no_cluster' else omit }}"
  when: not ansible_check_mode
