---
galaxy_info:
  role_name: overlay
  namespace: overlay
  author: The overlay's authors
  description: Sets up and maintains a cluster of the encrypted overlay network
  license: MIT
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [all]
    - name: EL
      versions: [all]
    - name: Ubuntu
      versions: [all]
dependencies: []
