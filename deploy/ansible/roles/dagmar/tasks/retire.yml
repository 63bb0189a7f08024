# Stops the services of 0.1.0, and sets their data aside. Hosts with a later version are left alone,
# so that the playbook can be repeated.
- name: Require the backup
  ansible.builtin.assert:
    that: dagmar_upgrade_backup is file
    fail_msg: dagmar_upgrade_backup must be the absolute path of a backup on this machine.
    quiet: true

- name: Refuse removed variables while the old cluster still runs
  ansible.builtin.import_tasks: removed_variables.yml

- name: Read the installed version
  ansible.builtin.command: /usr/bin/dagmar --version
  register: dagmar_installed
  changed_when: false
  check_mode: false

- name: Retire 0.1.0
  when: "'0.1.0' in dagmar_installed.stdout.split()"
  block:
    - name: Keep the old binary
      ansible.builtin.copy:
        src: /usr/bin/dagmar
        dest: /usr/bin/dagmar-0.1.0
        remote_src: true
        force: false
        mode: "0755"

    - name: Stop the services
      ansible.builtin.systemd:
        name: "dagmar-{{ item }}"
        state: stopped
      loop: [worker, coordinator]
      when: item + 's' in group_names

    # They outlive the service. The command fails if there are none.
    - name: End the worker's supervisors and steps
      ansible.builtin.command: systemctl kill --signal SIGKILL dagmar-worker
      register: dagmar_killed
      changed_when: dagmar_killed.rc == 0
      failed_when: false
      when: "'workers' in group_names"

    - name: Copy the worker's directory
      ansible.builtin.shell:
        cmd: >-
          cp -aT dagmar-worker dagmar-worker-0.1.0.partial
          && mv -T dagmar-worker-0.1.0.partial dagmar-worker-0.1.0
        chdir: /var/lib
        creates: /var/lib/dagmar-worker-0.1.0
      when: "'workers' in group_names"

    - name: Move the coordinator's directory
      ansible.builtin.command:
        cmd: mv -T /var/lib/dagmar /var/lib/dagmar-0.1.0
        creates: /var/lib/dagmar-0.1.0
      when: "'coordinators' in group_names"
