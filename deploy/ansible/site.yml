# Installs a Dagmar cluster: ansible-playbook -i inventory deploy/ansible/site.yml
# Hosts are in the groups `coordinators` (one or three) and `workers`. For the variables, see
# `dagmar help cluster-setup`.
- name: Coordinators
  hosts: coordinators
  become: true
  tasks:
    - name: Install the coordinator
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: coordinator

    # This precedes the restarts, each of which would lose the quorum while a dead member has a vote.
    - name: Remove the coordinators that have been replaced
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: members
      vars: {dagmar_is_restarted: false}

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

- name: Members of the cluster
  hosts: coordinators
  become: true
  gather_facts: false
  tasks:
    - name: Check that no other coordinator is left
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: members
      vars: {dagmar_is_restarted: true}

- name: Workers
  hosts: workers
  become: true
  tasks:
    - name: Install the worker
      ansible.builtin.import_role:
        name: dagmar
        tasks_from: worker
