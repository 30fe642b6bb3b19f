---
galaxy_info:
  author: the allhands maintainers
  description: The allhands worker of a machine
  license: MIT OR Apache-2.0
  min_ansible_version: '2.15'
  platforms:
    - name: Debian
      versions: [bookworm, trixie]
    - name: Ubuntu
      versions: [jammy, noble]
    - name: EL
      versions: ['9']
dependencies: [variables]
