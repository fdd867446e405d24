---
- name: Set up the overlay network
  hosts: overlay_managers:overlay_workers
  become: true
  gather_facts: false
  roles:
    - overlay
