- name: Require a shared store for several coordinators
  ansible.builtin.assert:
    that: groups['coordinators'] | length == 1 or dagmar_store != ''
    fail_msg: "Set dagmar_store to s3://BUCKET/PREFIX, or list one coordinator."
    quiet: true

- name: Install the service
  ansible.builtin.import_tasks: service.yml
  vars: &service
    dagmar_service: coordinator
    dagmar_service_environment: "{{ dagmar_coordinator_environment }}"
    dagmar_user: dagmar
    dagmar_options: >-
      --listen 0.0.0.0:{{ dagmar_port }}
      {{ '--members ' + dagmar_addresses if groups['coordinators'] | length > 1 else '' }}
      {{ '--store ' + dagmar_store if dagmar_store != '' else '' }}
      {{ '--allow-input ' ~ dagmar_watched_prefixes | join(',') if dagmar_watched_prefixes else '' }}
      {{ '--sso /etc/dagmar/sso.toml' if dagmar_sso != '' else '' }}
      {{ dagmar_coordinator_options }}

- name: Write the identity providers
  ansible.builtin.copy:
    content: "{{ dagmar_sso }}"
    dest: /etc/dagmar/sso.toml
    owner: dagmar
    group: root
    mode: "0400"
  # The text may contain a client secret.
  diff: false

- name: Restore the cluster from its store
  ansible.builtin.import_tasks: restore.yml
  when: dagmar_restore | bool

- name: Give all coordinators the same CA
  ansible.builtin.import_tasks: authority.yml
  when: groups['coordinators'] | length > 1

- name: Start the service
  ansible.builtin.import_tasks: start.yml
  vars: *service
