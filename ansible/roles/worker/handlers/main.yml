---
# What it runs is finished first, which may take as long as its unit lets it.
- name: Restart the worker
  ansible.builtin.systemd_service:
    name: allhands-worker
    state: restarted
  when: _allhands_worker_started.status.ActiveState == 'active'
  async: "{{ 0 if ansible_check_mode else 86400 }}"
  poll: 2
