---
# Both are for a coordinator that ran before: the first start of a cluster waits for nobody.
- name: Restart the coordinator
  ansible.builtin.systemd_service:
    name: allhands-coordinator
    state: restarted
  when: _allhands_coordinator_started.status.ActiveState == 'active'
  listen: The coordinator's configuration has changed

- name: Wait until it takes part again
  ansible.builtin.systemd_service:
    name: allhands-coordinator
  register: _allhands_part
  until: _allhands_part.status.StatusText is match('leads|follows')
  retries: "{{ allhands_join_timeout }}"
  delay: 1
  when: _allhands_coordinator_started.status.ActiveState == 'active'
  listen: The coordinator's configuration has changed
