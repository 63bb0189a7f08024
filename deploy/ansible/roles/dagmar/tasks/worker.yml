- name: Install the service
  ansible.builtin.import_tasks: service.yml
  vars: &service
    dagmar_service: worker
    dagmar_service_environment: "{{ dagmar_worker_environment }}"
    # Steps run as this user. The daemon runs as root, so they cannot read its key.
    dagmar_user: dagmar-task
    dagmar_home: /var/lib/dagmar-worker/work
    dagmar_start_marker: /var/lib/dagmar-worker/worker
    dagmar_options: >-
      --join {{ dagmar_addresses }} --token-file /etc/dagmar/token
      --metrics-listen {{ dagmar_worker_metrics_listen }}
      {{ '--cache-size ' ~ dagmar_cache_size if dagmar_cache_size else '' }}
      {{ '--allow-input ' ~ dagmar_allowed_inputs | join(',') if dagmar_allowed_inputs else '' }}
      {{ dagmar_worker_namespaces | map('regex_replace', '^', '--namespace ') | join(' ') }}
      {{ dagmar_worker_options }}

- name: Look for the certificate of this worker
  ansible.builtin.stat:
    path: /var/lib/dagmar-worker/certificate.pem
  register: dagmar_certificate

- name: Check whether the cluster accepts this worker
  ansible.builtin.command: systemctl show --property StatusText --value dagmar-worker
  register: dagmar_status
  until: dagmar_status.stdout is search('^connected to|removed from this cluster|no longer knows|another cluster')
  retries: 15
  delay: 1
  changed_when: false
  ignore_errors: true
  when: dagmar_certificate.stat.exists and not ansible_check_mode

# This includes workers that were removed, or whose cluster was recreated.
- name: Enroll a new worker
  when: >-
    not ansible_check_mode and (not dagmar_certificate.stat.exists
    or dagmar_status.stdout | default('') is search('removed from this cluster|no longer knows|another cluster'))
  block:
    - name: Create a join token
      ansible.builtin.command:
        argv:
          - dagmar
          - token
          - create
          - worker
          - --quiet
          - --on
          - "127.0.0.1:{{ dagmar_port }}"
          - --token-file
          - /var/lib/dagmar/token
      delegate_to: "{{ groups['coordinators'] | first }}"
      register: dagmar_token
      changed_when: true
      no_log: true

    - name: Write the single-use join token
      ansible.builtin.copy:
        content: "{{ dagmar_token.stdout }}\n"
        dest: /etc/dagmar/token
        owner: root
        group: root
        mode: "0600"
      no_log: true

- name: Start the service
  ansible.builtin.import_tasks: start.yml
  vars: *service

# Running steps survive the restart.
- name: Restart the service if something has changed
  ansible.builtin.import_tasks: restart.yml
  vars: *service

- name: Wait until the worker has joined
  ansible.builtin.command: systemctl show --property StatusText --value dagmar-worker
  register: dagmar_status
  until: dagmar_status.stdout is match('connected to')
  retries: 30
  delay: 1
  changed_when: false
  when: not ansible_check_mode
