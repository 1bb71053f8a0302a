#!/bin/sh
# What the packages do at an installation and a removal. Each script of a package is this file, followed by a call.
set -e
settings=/etc/weave/weave.env
admin_key=/var/lib/weave/admin-key

reload_units() {
    if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi
}

# Checks the new program with the unit's settings. The status 6 means that it can start, with warnings.
can_start() {
    # A drop-in may give the agent settings that this check would lack.
    for file in /etc/systemd/system/weave.service /etc/systemd/system/weave.service.d/*.conf; do
        if grep -qsE '^(ExecStart|Environment(File)?)=' "$file"; then return 0; fi
    done
    # shellcheck disable=SC2016 # systemd expands the variable.
    systemd-run --quiet --collect --unit=weave-check --service-type=oneshot --property=SuccessExitStatus=6 \
        --property=EnvironmentFile=-$settings /usr/bin/weave launch --check '$WEAVE_PEERS'
}

# Restarts a running agent after an update, unless the new one could not start.
restart_agent() {
    if systemctl is-active --quiet weave.service && ! can_start; then
        echo "weave: THE OLD AGENT KEEPS RUNNING, because the new one could not start with $settings." >&2
        echo "See \`journalctl -u weave-check\`, correct the cause, and run \`systemctl restart weave\`." >&2
    else
        systemctl try-restart weave.service || echo "weave: the agent did not restart: see \`journalctl -u weave\`" >&2
    fi
}

# A new node must join by a token, or it begins a network of its own. So the installation does not start the agent.
after_installation() {
    # The settings are no file of the package: dpkg would ask a question whenever the comments of an edited file change.
    [ -e $settings ] || install -D -m 600 /usr/share/weave/weave.env $settings

    # A unit that is masked is a link to /dev/null, not a file.
    if [ -e /usr/local/bin/weave ] || [ -f /etc/systemd/system/weave.service ]; then
        cat >&2 << 'EOF'
weave: files in /usr/local/bin or /etc/systemd/system hide those of the package. If they are from an earlier version, run:
  rm -f /usr/local/bin/weave /usr/local/bin/weave-net /etc/systemd/system/weave.service /etc/systemd/system/weave-resolv-conf@.service
  systemctl reenable weave && systemctl restart weave
EOF
    fi
    reload_units
    if [ -d /run/systemd/system ]; then restart_agent; fi
    if ! systemctl is-enabled --quiet weave.service 2> /dev/null; then
        cat << 'EOF'
weave is installed, but its service is not enabled.
On the first node, write WEAVE_LOCKED=true and your other settings into /etc/weave/weave.env. Then start it and invite a node:
  systemctl enable --now weave && weave prime && weave invite
On every other node, write its own invitation as WEAVE_TOKEN=… into /etc/weave/weave.env, then start it:
  systemctl enable --now weave
EOF
    fi
}

# Stops the agent and removes the network from this node.
before_removal() {
    if command -v systemctl > /dev/null; then
        systemctl --quiet disable --now weave.service || true
    fi
    # A chroot has the network of its host, whose agent must keep it.
    if [ ! -d /run/systemd/system ] || [ ! -d /proc/1 ] || systemd-detect-virt --quiet --chroot; then return; fi
    # The agent's state is not in the data directory that is named here, so it remains.
    if ! weave reset --data-dir /run/weave/none; then
        echo "weave: parts of the network remain on this node" >&2
    fi
}

advise_other_nodes() {
    if [ -e $admin_key ]; then
        echo "$admin_key remains, because the other nodes need it for joins and changes."
        echo "Before you delete it, copy it to one of them, and run \`weave admin take-over FILE\` there."
    fi
    if [ -e /var/lib/weave/locked ]; then
        echo "To free the addresses of this node, run \`weave revoke $(uname -n)\` on the admin node."
    else
        echo "To free the addresses of this node, run \`weave rmpeer $(uname -n)\` on another one."
    fi
}

purge() {
    # The socket exists if another agent uses the state, for example that of Kubernetes.
    if [ -S /run/weave/weave.sock ]; then
        echo "weave: an agent still uses /var/lib/weave, so it remains" >&2
    elif [ -e /var/lib/weave ]; then
        advise_other_nodes
        if [ -e $admin_key ]; then
            find /var/lib/weave/ -mindepth 1 ! -path $admin_key -delete
        else
            rm -rf /var/lib/weave
        fi
    fi
    rm -f $settings
    rmdir --ignore-fail-on-non-empty /etc/weave 2> /dev/null || true
}

# rpm has no purge.
advise_purge() {
    if [ -S /run/weave/weave.sock ]; then return; fi
    echo "The state and the settings of weave remain, with the mesh's secret. If this node leaves for good, run:"
    echo "  rm -rf /var/lib/weave $settings"
    [ ! -e /var/lib/weave ] || advise_other_nodes
}
