- name: Restart the service if something has changed
  ansible.builtin.import_tasks: restart.yml
  vars:
    dagmar_service: coordinator
    dagmar_start_marker: /var/lib/dagmar/address

- name: Wait until the coordinator is a voter and has caught up
  ansible.builtin.uri:
    url: "http://127.0.0.1:{{ dagmar_port }}/readyz"
  register: dagmar_ready
  until: dagmar_ready.status == 200
  retries: 120
  delay: 1
  when: not ansible_check_mode
