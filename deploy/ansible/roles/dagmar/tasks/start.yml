- name: Start and enable the service
  ansible.builtin.systemd:
    name: "dagmar-{{ dagmar_service }}"
    enabled: true
    state: started
    daemon_reload: "{{ dagmar_unit is changed }}"
  # With --check there is no unit yet on a new host.
  when: not (ansible_check_mode and dagmar_unit is changed)
