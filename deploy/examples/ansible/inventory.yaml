# An example inventory for playbook.yaml. docs/start/automate.md explains it.
weave:
  children:
    weave_admin: # exactly one host
      hosts:
        node1:
    weave_members:
      hosts:
        node2:
        node3:
  vars:
    ansible_python_interpreter: /usr/bin/python3

    # Both files are on the control machine.
    weave_package: ~/weave.deb
    weave_backup: ~/weave-admin.key

    # Lines for /etc/weave/weave.env. A host gets them only before it joins the mesh.
    # weave_initial_settings: {IPALLOC_RANGE: 10.48.0.0/12, WEAVE_CNI_PLUGIN_DIR: /opt/cni/bin}

    # The address at which new nodes reach the admin node, if it is not that of its default route.
    # weave_admin_address: hub.example.org
