galaxy_info:
  role_name: dagmar
  namespace: dagmar
  author: The Dagmar authors
  description: Installs the coordinators and workers of a Dagmar cluster
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bullseye, bookworm]
    - name: Ubuntu
      versions: [focal, jammy, noble]
    - name: EL
      versions: ["9"]
dependencies: []
