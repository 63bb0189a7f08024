# Runs `dagmar coordinator restore` with `dagmar_restore_arguments`.

# The credentials go through stdin. With `environment`, Ansible would put them on a command line,
# and print them with -vvv.
- name: Restore the backup on the first coordinator
  ansible.builtin.command:
    argv: [runuser, -u, dagmar, --, sh, -es]
    creates: /var/lib/dagmar/log/log.redb
    stdin: |
      {% for name, value in dagmar_coordinator_environment | dictsort %}
      export {{ name }}={{ value | string | quote }}
      {% endfor %}
      exec dagmar coordinator restore {{ dagmar_restore_arguments }} --data /var/lib/dagmar
  no_log: true
  run_once: true
  any_errors_fatal: true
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
