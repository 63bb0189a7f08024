- name: Require tasks_from
  ansible.builtin.fail:
    msg: "Import this role with `tasks_from: coordinator` or `tasks_from: worker`, as site.yml does."
