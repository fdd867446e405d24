---
# The rules are appended, so the administrator's own drop and reject rules come first. The role never
# reloads the rule set, because that would delete the rules of other software.

- name: Allow the traffic in nftables
  vars:
    overlay_chains: "{{ overlay_host.nftables | overlay_dropping_chains }}"
    overlay_matches: "{{ overlay_ports | map('regex_replace', '(.*)/(.*)', '\\2 dport \\1') | list + ['meta l4proto 50'] }}"
  block:
    - name: Append the missing rules to the running chains
      ansible.builtin.shell: |
        rules=$(nft list chain {{ overlay_rule.0 }}) || exit
        case $rules in *'"overlay: {{ overlay_rule.1 }}"'*) exit ;; esac
        nft {{ '--check' if ansible_check_mode else '' }} \
          'add rule {{ overlay_rule.0 }} {{ overlay_rule.1 }} accept comment "overlay: {{ overlay_rule.1 }}"' && echo added
      loop: "{{ overlay_chains | product(overlay_matches) | list }}"
      loop_control:
        loop_var: overlay_rule
      register: overlay_nft
      check_mode: false
      changed_when: overlay_nft.stdout | length > 0

    # `add table` and `add chain` keep the file valid if the administrator later deletes a chain.
    - name: Append the rules to the rule set that is loaded at boot
      ansible.builtin.blockinfile:
        path: "{{ overlay_host.nftables_file }}"
        marker: "# {mark} rules of the Ansible role overlay"
        block: |
          {% for chain in overlay_chains %}
          add table {{ chain.split()[:2] | join(' ') }}
          add chain {{ chain }}
          {% for match in overlay_matches %}
          add rule {{ chain }} {{ match }} accept comment "overlay: {{ match }}"
          {% endfor %}
          {% endfor %}
        validate: nft --check --file %s
      when: overlay_host.nftables_file | length > 0 and overlay_chains | length > 0
