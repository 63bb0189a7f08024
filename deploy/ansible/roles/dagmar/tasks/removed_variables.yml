- name: Refuse the variable that gave every host the same credentials
  ansible.builtin.assert:
    that: dagmar_environment is not defined
    fail_msg: >-
      dagmar_environment was removed. Put the store's credentials in dagmar_coordinator_environment,
      and what workers need in dagmar_worker_environment.
    quiet: true
