# Installs a Dagmar cluster: ansible-playbook -i inventory deploy/ansible/site.yml
# Hosts are in the groups `coordinators` (one or three) and `workers`. For the variables, see
# `dagmar help cluster-setup`.
- name: Stop a cluster of 0.1.0 for its upgrade
  hosts: coordinators:workers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Stop the services, and set their data aside
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: retire
      when: dagmar_upgrade_backup != ''

- name: Coordinators
  hosts: coordinators
  become: true
  tasks:
    - name: Install the coordinator
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: coordinator

# The others keep serving. If one does not become ready, the next keeps its old binary.
- name: Rolling restart of the coordinators
  hosts: coordinators
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Restart the coordinator if something has changed
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: renew

- name: Workers
  hosts: workers
  become: true
  tasks:
    - name: Install the worker
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: worker
