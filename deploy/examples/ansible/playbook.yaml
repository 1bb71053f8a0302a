# Installs or upgrades weave, and joins all hosts to one locked mesh. docs/start/automate.md explains it.
# usage: ansible-playbook -i inventory.yaml playbook.yaml

- name: Make sure that this run cannot start a second mesh
  hosts: weave
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check that the group weave_admin has exactly one host
      ansible.builtin.assert: {that: groups.weave_admin | length == 1}
      run_once: true

    - name: List the agent's state
      ansible.builtin.command: ls /var/lib/weave
      register: state
      changed_when: false
      failed_when: state.rc not in [0, 2] # 2: there is no such directory yet

    - name: Look for the admin key
      ansible.builtin.stat: {path: /var/lib/weave/admin-key, get_checksum: false}
      register: admin_key
      delegate_to: "{{ groups.weave_admin[0] }}"
      run_once: true

    - name: Bootstrap only if there is no trace of an earlier mesh
      ansible.builtin.assert:
        that:
          - groups.weave | difference(ansible_play_hosts) | length == 0
          - groups.weave | map('extract', hostvars, ['state', 'stdout_lines']) | select('contains', 'cluster-secret') | list == []
          - weave_backup | expanduser is not exists
        fail_msg: >-
          {{ groups.weave_admin[0] }} has no admin key, and a mesh may exist already. Restore the admin node, or correct the group
          weave_admin. A new mesh needs a run without --limit, hosts that are in no mesh, and no file {{ weave_backup }}.
      when: not admin_key.stat.exists
      run_once: true

- name: Set up one host at a time, the admin node first
  hosts: weave_admin:weave
  serial: 1
  become: true
  gather_facts: false
  diff: false # --diff would show the token in weave.env
  vars:
    is_admin: "{{ inventory_hostname in groups.weave_admin }}"
    is_new: "{{ not admin_key.stat.exists if is_admin else 'locked' not in state.stdout_lines }}"
  tasks:
    - name: Copy the package
      ansible.builtin.copy: {src: "{{ weave_package }}", dest: /var/cache/weave.deb, mode: "0644"}

    - name: Install the package, which restarts a running agent
      ansible.builtin.apt: {deb: /var/cache/weave.deb}

    - name: Bootstrap or join the mesh
      when: is_new | bool
      block:
        - name: Refuse a host that is working in another mesh
          ansible.builtin.command: weave status
          register: status
          changed_when: false
          failed_when: status.rc == 0

        - name: Write the initial settings
          ansible.builtin.lineinfile: {path: /etc/weave/weave.env, regexp: "^{{ item.key }}=", line: "{{ item.key }}={{ item.value }}"}
          loop: "{{ weave_initial_settings | default({}) | dict2items }}"

        - name: Create an invitation on the admin node
          ansible.builtin.command: weave invite --json --for 10m {{ weave_admin_address | default('') }}
          register: invitation
          delegate_to: "{{ groups.weave_admin[0] }}"
          when: not is_admin | bool
          no_log: true

        - name: Write the token, or the setting that bootstraps the mesh
          ansible.builtin.lineinfile:
            path: /etc/weave/weave.env
            regexp: ^WEAVE_(TOKEN|LOCKED)=
            line: "{{ 'WEAVE_LOCKED=true' if is_admin | bool else 'WEAVE_TOKEN=' ~ (invitation.stdout | from_json).token }}"
            mode: "0600"
          no_log: true

        - name: Start the agent with these settings
          ansible.builtin.systemd: {name: weave, state: restarted, enabled: true}

        - name: Wait until the node is a member
          ansible.builtin.command: weave prime --timeout 1m
          changed_when: false

    # With an empty token, an agent that has lost its state refuses to start. Otherwise it would bootstrap a mesh of its own.
    - name: Leave an empty token
      ansible.builtin.lineinfile: {path: /etc/weave/weave.env, regexp: ^WEAVE_(TOKEN|LOCKED)=, line: WEAVE_TOKEN=, mode: "0600"}

    - name: Keep the agent running
      ansible.builtin.systemd: {name: weave, state: started, enabled: true}

    # The package leaves the old agent running if the new one could not start. `journalctl -u weave-check` then has the reason.
    - name: Check that the agent is ready, and runs the installed binary
      ansible.builtin.shell: weave prime --timeout 1m && test /proc/$(systemctl show --value -p MainPID weave)/exe -ef /usr/bin/weave
      changed_when: false

    - name: Back up the admin key
      when: is_admin | bool and weave_backup | expanduser is not exists
      no_log: true
      block:
        - name: Create the backup
          ansible.builtin.command: weave admin backup -
          register: backup

        - name: Save it on the control machine
          ansible.builtin.copy: {content: "{{ backup.stdout }}\n", dest: "{{ weave_backup }}", mode: "0600"}
          delegate_to: localhost
          become: false

- name: Check the mesh
  hosts: weave
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Read the node's peer name
      ansible.builtin.command: weave report -f /name
      register: peer
      changed_when: false

    # The names make the check fail for a host that has been revoked, or belongs to another mesh.
    - name: Test all paths from and to these hosts
      ansible.builtin.command: weave check {{ ansible_play_hosts | map('extract', hostvars, ['peer', 'stdout']) | join(' ') }}
      register: check
      delegate_to: "{{ groups.weave_admin[0] }}"
      run_once: true
      changed_when: false
      until: check.rc == 0
      retries: 3
