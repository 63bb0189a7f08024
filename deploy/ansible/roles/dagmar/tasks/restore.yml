# Restores a cluster from its store, after all coordinators have lost their data.
- name: Look for a log on all coordinators
  ansible.builtin.stat:
    path: /var/lib/dagmar/log/log.redb
  loop: "{{ groups['coordinators'] }}"
  delegate_to: "{{ item }}"
  register: dagmar_logs

- name: Refuse to restore over a coordinator that still has its data
  ansible.builtin.assert:
    that: dagmar_survivors == []
    fail_msg: >-
      {{ dagmar_survivors | join(', ') }} still has a log, which is newer than any backup. Run the
      playbook without dagmar_restore, or see `dagmar help backup` if the cluster has no quorum.
    quiet: true
  vars:
    dagmar_survivors: "{{ dagmar_logs.results | selectattr('stat.exists') | map(attribute='item') }}"

- name: Require the store and the original CA
  ansible.builtin.assert:
    that: dagmar_store != '' and dagmar_authority_dir != ''
    fail_msg: >-
      A restore needs dagmar_store, and dagmar_authority_dir: the directory on this machine that has
      your copies of authority.pem and authority.key.
    quiet: true

- name: Stop the service
  ansible.builtin.systemd:
    name: dagmar-coordinator
    state: stopped
    daemon_reload: true

- name: Create the data directory
  ansible.builtin.file:
    path: /var/lib/dagmar
    state: directory
    owner: dagmar
    group: dagmar
    mode: "0700"

# A service that started on an empty disk has made a CA of its own.
- name: Install the original CA
  ansible.builtin.copy:
    src: "{{ dagmar_authority_dir }}/{{ item }}"
    dest: "/var/lib/dagmar/{{ item }}"
    owner: dagmar
    group: dagmar
    mode: "0600"
    backup: true
  loop: [authority.key, authority.pem]
  diff: false

# The credentials go through stdin. With `environment`, Ansible would put them on a command line,
# and print them with -vvv.
- name: Restore the latest backup on the first coordinator
  ansible.builtin.command:
    argv: [runuser, -u, dagmar, --, sh, -es]
    stdin: |
      {% for name, value in dagmar_coordinator_environment | dictsort %}
      export {{ name }}={{ value | string | quote }}
      {% endfor %}
      exec dagmar coordinator restore {{ dagmar_store | quote }} --take-over --data /var/lib/dagmar
  no_log: true
  run_once: true
  any_errors_fatal: true
  changed_when: true
  # The next task reports a failure, whose reason no_log would hide here.
  failed_when: false
  register: dagmar_restored

- name: Require that the restore has succeeded
  ansible.builtin.assert:
    that: dagmar_restored.rc | default(1) == 0
    fail_msg: "The restore has failed. {{ dagmar_restored.stderr | default('') }}"
    quiet: true
  when: not ansible_check_mode
  run_once: true
  any_errors_fatal: true

- name: Show what was restored, and which runs are paused
  ansible.builtin.debug:
    msg: "{{ dagmar_restored.stdout_lines | default([]) }}"
  run_once: true
