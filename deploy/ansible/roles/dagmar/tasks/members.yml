# Removes the coordinators that are dead and no longer in the inventory. They would keep their votes:
# after the replacement of one host there would be four, and the next failure would lose the quorum.
- name: Make the members match the inventory
  when: groups['coordinators'] | length > 1 and not ansible_check_mode
  run_once: true
  any_errors_fatal: true
  vars:
    dagmar_cluster: >-
      dagmar cluster --on 127.0.0.1:{{ dagmar_port }} --token-file /var/lib/dagmar/token
    dagmar_expected: "{{ dagmar_addresses.split(',') }}"
    dagmar_unlisted: >-
      {{ dagmar_members.stdout | default('[]', true) | from_json
      | rejectattr('peer_address', 'in', dagmar_expected) | list }}
  block:
    - name: List the members
      ansible.builtin.command: "{{ dagmar_cluster }} members --output json"
      delegate_to: "{{ dagmar_authority_host }}"
      register: dagmar_members
      changed_when: false
      # Before the restarts, this coordinator may be unable to answer.
      failed_when: dagmar_is_restarted and dagmar_members.rc != 0

    - name: Replace the dead members
      when: dagmar_unlisted | rejectattr('reachable') | list != []
      block:
        - name: Wait until all coordinators of the inventory are voters
          ansible.builtin.command: "{{ dagmar_cluster }} members --output json"
          delegate_to: "{{ dagmar_authority_host }}"
          register: dagmar_current
          until: >-
            dagmar_expected is subset(dagmar_current.stdout | default('[]', true) | from_json
            | selectattr('reachable') | rejectattr('role', 'eq', 'learner')
            | map(attribute='peer_address') | list)
          retries: 120
          delay: 1
          changed_when: false
          # The next task says what to do.
          ignore_errors: true

        - name: Require them, because a removal cannot be undone
          ansible.builtin.assert:
            that: dagmar_current is succeeded
            fail_msg: >-
              The cluster has a dead member that is not in the inventory. It can be removed only when
              all of {{ dagmar_addresses }} are voters. Check them with `dagmar cluster members`, and
              run the playbook again. If the cluster has no quorum, see `dagmar help backup`.
            quiet: true

        - name: Remove the dead members
          ansible.builtin.command: "{{ dagmar_cluster }} remove {{ item.id }}"
          delegate_to: "{{ dagmar_authority_host }}"
          loop: >-
            {{ dagmar_current.stdout | default('[]') | from_json | rejectattr('reachable')
            | rejectattr('peer_address', 'in', dagmar_expected) | list }}
          loop_control:
            label: "{{ item.peer_address or item.id }}"
          changed_when: true

    # Somebody may have added it by hand. Before the restarts, it may just have its old address.
    - name: Refuse a running member that is not in the inventory
      ansible.builtin.assert:
        that: not item.reachable
        fail_msg: >-
          The coordinator {{ item.peer_address }} is running, but is not in the inventory. Add it
          there, or run `dagmar cluster remove {{ item.id }}` and stop it. Then run the playbook again.
        quiet: true
      loop: "{{ dagmar_unlisted if dagmar_is_restarted else [] }}"
      loop_control:
        label: "{{ item.peer_address or item.id }}"
