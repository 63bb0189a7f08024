# Installs the binary, and one service with its user and its options: `dagmar_service` names it.
- name: Copy the binary
  ansible.builtin.copy:
    src: "{{ dagmar_program }}"
    dest: /usr/bin/dagmar
    owner: root
    group: root
    mode: "0755"

- name: Create the service user
  ansible.builtin.user:
    name: "{{ dagmar_user }}"
    system: true
    home: "{{ dagmar_home | default('/var/lib/' + dagmar_user) }}"
    create_home: false
    shell: /usr/sbin/nologin

- name: Create the configuration directory
  ansible.builtin.file:
    path: /etc/dagmar
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Write the options
  ansible.builtin.copy:
    content: |
      # Written by Ansible.
      DAGMAR_OPTIONS={{ dagmar_options | split | join(' ') }}
      {% for name, value in dagmar_service_environment | dictsort %}
      {{ name }}="{{ value | string | replace('\\', '\\\\') | replace('"', '\\"') }}"
      {% endfor %}
    dest: "/etc/dagmar/{{ dagmar_service }}"
    owner: root
    group: root
    mode: "0600"
  # The file has credentials, which --diff and --verbose would print.
  diff: false
  no_log: true

- name: Write the systemd unit
  ansible.builtin.copy:
    content: |
      {{ lookup('file', role_path + '/../../../systemd/dagmar-' + dagmar_service + '.service') }}
      {% if dagmar_service == 'coordinator' and dagmar_store is match('file://') %}

      # The directory of the store.
      [Service]
      ReadWritePaths={{ dagmar_store[7:] }}
      {% endif %}
    dest: "/etc/systemd/system/dagmar-{{ dagmar_service }}.service"
    owner: root
    group: root
    mode: "0644"
  register: dagmar_unit
