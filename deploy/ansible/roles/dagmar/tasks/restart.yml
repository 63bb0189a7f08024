# Restarts a service whose binary, unit or options are newer than its last start, at which it writes
# the file `dagmar_start_marker`. The playbook thus also catches up after an interrupted run. The
# file is missing if somebody has removed the data of a running service.
- name: Check when the service last started
  ansible.builtin.stat:
    path: "{{ dagmar_start_marker }}"
  register: dagmar_start

- name: Find files that changed since the service started
  ansible.builtin.command:
    argv:
      - find
      - /usr/bin/dagmar
      - "/etc/dagmar/{{ dagmar_service }}"
      - "/etc/dagmar/{{ 'token' if dagmar_service == 'worker' else 'sso.toml' }}"
      - "/etc/systemd/system/dagmar-{{ dagmar_service }}.service"
      - -newer
      - "{{ dagmar_start_marker }}"
  register: dagmar_newer
  changed_when: false
  # With --check there may be no service yet.
  failed_when: false
  check_mode: false

- name: Restart the service
  ansible.builtin.systemd:
    name: "dagmar-{{ dagmar_service }}"
    state: restarted
    daemon_reload: true
  when: >-
    dagmar_newer.stdout | default('') != ''
    or not (dagmar_start.stat.exists or ansible_check_mode)
