# Sets up three nodes and a proxy on hosts with Debian or Ubuntu. A second run changes nothing.
#
#     ansible-playbook -i inventory.ini -e package=/path/to/packmaster.deb playbook.yml
#
# The first node imports `database`, or creates it. With a newer package, the hosts restart one after the other.
- name: Run packmaster on each host
  hosts: nodes:proxies
  serial: 1
  become: true
  gather_facts: false
  vars:
    first: "{{ groups.nodes[0] }}"
    is_node: "{{ 'nodes' in group_names }}"
    data: /var/lib/packmaster{{ '' if is_node else '-proxy' }}
  tasks:
    - name: Copy the package
      ansible.builtin.copy: {src: "{{ package }}", dest: /var/cache/packmaster.deb, mode: "0644"}

    - name: Install the package
      ansible.builtin.apt: {deb: /var/cache/packmaster.deb}

    - name: Serve the database
      when: inventory_hostname == first
      ansible.builtin.command:
        argv: [packmaster, serve, --file, "{{ database }}", --advertise, "{{ ansible_host }}", --service, --json]
      register: result
      changed_when: &has_changed result.rc == 0 and (result.stdout | from_json).changed

    - name: Join the first node
      when: inventory_hostname != first
      block:
        - name: Look for an earlier join
          ansible.builtin.stat: {path: "{{ data }}/packmaster.toml"}
          register: configuration

        - name: Invite the host
          when: not configuration.stat.exists
          delegate_to: "{{ first }}"
          ansible.builtin.command: packmaster invite {{ '' if is_node else '--proxy' }}
          register: invitation
          no_log: true

        - name: Join, or keep the service up to date
          ansible.builtin.command:
            cmd: packmaster join {{ '-' if invitation is changed else '' }} --data {{ data }} --service --json
            stdin: "{{ invitation.stdout | default('') }}"
          register: result
          changed_when: *has_changed

- name: Configure the cluster
  hosts: nodes[0]
  become: true
  gather_facts: false
  tasks:
    - name: Apply the settings
      ansible.builtin.command:
        cmd: packmaster ctl config apply - --json
        stdin: "{{ lookup('ansible.builtin.file', 'settings.toml') }}"
      register: result
      changed_when: *has_changed

    - name: Keep a second copy of the CA key
      ansible.builtin.command: packmaster ctl authority --copy-to n2 --json
      register: result
      changed_when: *has_changed
