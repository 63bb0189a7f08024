# Copies the cluster's certificate authority (CA) to new and wiped coordinators.
- name: Create the data directory
  ansible.builtin.file:
    path: /var/lib/dagmar
    state: directory
    owner: dagmar
    group: dagmar
    mode: "0700"

# Also on hosts that --limit leaves out: with a CA of its own, a wiped host could never rejoin
# the others.
- name: Look for the CA on all coordinators
  ansible.builtin.stat:
    path: /var/lib/dagmar/authority.pem
  loop: "{{ groups['coordinators'] }}"
  delegate_to: "{{ item }}"
  register: dagmar_authority
  ignore_unreachable: true

- name: List the hosts that have the CA and the unreachable hosts
  ansible.builtin.set_fact:
    dagmar_have: >-
      {{ dagmar_authority.results | selectattr('stat', 'defined') | selectattr('stat.exists')
      | map(attribute='item') }}
    dagmar_silent: >-
      {{ dagmar_authority.results | selectattr('stat', 'undefined') | map(attribute='item') }}

- name: Refuse to create a CA while an unreachable host may have one
  ansible.builtin.assert:
    that: dagmar_have != [] or dagmar_silent == []
    fail_msg: >-
      The cluster's certificate authority may be on an unreachable host:
      {{ dagmar_silent | join(', ') }}. Start these hosts, or remove them from the inventory if they
      no longer exist.
    quiet: true

- name: Choose the host to copy the CA from
  ansible.builtin.set_fact:
    dagmar_authority_host: "{{ (dagmar_have + ansible_play_hosts) | first }}"

- name: Create the CA of a new cluster
  ansible.builtin.command:
    argv: [runuser, -u, dagmar, --, dagmar, coordinator, init, --data, /var/lib/dagmar]
    creates: /var/lib/dagmar/authority.pem
  when: inventory_hostname == dagmar_authority_host

- name: Copy the CA to the other coordinators
  when: >-
    inventory_hostname not in dagmar_have + [dagmar_authority_host] and not ansible_check_mode
  block:
    - name: Read the CA
      ansible.builtin.slurp:
        src: "/var/lib/dagmar/{{ item }}"
      loop: [authority.key, authority.pem]
      # Ansible evaluates this even when it skips the task, as it does for a single coordinator.
      delegate_to: "{{ dagmar_authority_host | default(inventory_hostname) }}"
      register: dagmar_files
      no_log: true

    # The certificate comes last: a coordinator without it creates its own CA.
    - name: Write the CA
      ansible.builtin.copy:
        content: "{{ item.content | b64decode }}"
        dest: "/var/lib/dagmar/{{ item.item }}"
        owner: dagmar
        group: dagmar
        mode: "0600"
      loop: "{{ dagmar_files.results }}"
      no_log: true
