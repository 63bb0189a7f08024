# Restores a backup of 0.1.0 onto a copy of the data that retire.yml has set aside.
- name: Create the data directory
  ansible.builtin.file:
    path: /var/lib/dagmar
    state: directory
    owner: dagmar
    group: dagmar
    mode: "0700"

- name: Copy the backup to the first coordinator
  ansible.builtin.copy:
    src: "{{ dagmar_upgrade_backup }}"
    dest: /var/lib/dagmar-0.1.0.backup
    owner: dagmar
    group: dagmar
    mode: "0600"
  diff: false
  run_once: true
  any_errors_fatal: true

- name: Restore the backup
  ansible.builtin.import_tasks: restore_command.yml
  vars:
    dagmar_restore_arguments: >-
      /var/lib/dagmar-0.1.0.backup --upgrade-from /var/lib/dagmar-0.1.0
      --members {{ dagmar_addresses | quote }}
      {{ '--store ' ~ dagmar_store | quote if dagmar_store != '' else '' }}
      {{ '--abandon-runs' if dagmar_abandon_runs | bool else '' }}

# The restore has copied that of the first coordinator, and authority.yml distributes the CA.
- name: Keep the local token of the other coordinators
  ansible.builtin.command:
    cmd: cp -a /var/lib/dagmar-0.1.0/token /var/lib/dagmar/token
    creates: /var/lib/dagmar/token
