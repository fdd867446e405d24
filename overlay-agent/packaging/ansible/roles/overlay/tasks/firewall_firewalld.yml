---
# The role changes the runtime and the permanent configuration separately, because a reload would
# discard the administrator's runtime settings.

- name: Find the zone of the advertised address
  ansible.builtin.shell: |
    set -o pipefail
    device=$(ip -oneline address show to {{ overlay_addresses[0] | quote }} | awk '{ print $2; exit }')
    firewall-cmd --get-zone-of-interface="$device" 2> /dev/null || firewall-cmd --get-default-zone
  args:
    executable: /bin/bash
  register: overlay_zone
  check_mode: false
  changed_when: false

# Exit status 1 of a query means that the setting is missing.
- name: Allow the traffic in firewalld
  ansible.builtin.shell: |
    firewall-cmd {{ overlay_rule.0 }} {{ overlay_rule.1 | replace('ACTION', 'query') }} > /dev/null && exit
    [ $? = 1 ] || exit
    {% if 'interface' in overlay_rule.1 %}
    firewall-cmd {{ overlay_rule.0 }} --get-zone-of-interface=ovl-in > /dev/null 2>&1 && exit
    {% endif %}
    {{ 'echo' if ansible_check_mode else '' }} firewall-cmd {{ overlay_rule.0 }} {{ overlay_rule.1 | replace('ACTION', 'add') }}
  loop: "{{ ['', '--permanent'] | product(overlay_settings) | list }}"
  loop_control:
    loop_var: overlay_rule
  vars:
    overlay_zone_option: "--zone={{ overlay_zone.stdout_lines | last | quote }}"
    overlay_settings: >-
      {{ overlay_ports | map('regex_replace', '^', overlay_zone_option ~ ' --ACTION-port=') | list
         + [overlay_zone_option ~ ' --ACTION-protocol=esp', '--zone=trusted --ACTION-interface=ovl-in'] }}
  register: overlay_firewalld
  check_mode: false
  changed_when: overlay_firewalld.stdout | length > 0
