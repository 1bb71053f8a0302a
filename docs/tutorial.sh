#!/bin/bash
# Opens a shell with the three empty nodes of docs/start/tutorial.md: `sudo docs/tutorial.sh [FOLDER WITH THE PROGRAM weave]`.
#
# The shell has its own network, processes, /run and /etc. When it ends, the kernel removes all of them.
set -euo pipefail

programs=$(realpath -m "${1:-$(dirname "$0")/../target/release}")

# The script starts itself again in new namespaces. There it is the first process.
if [ $$ != 1 ] || [ "${2:-}" != --inside ]; then
    export PATH=$PATH:/usr/sbin:/sbin
    [ "$(id -u)" = 0 ] || { echo "network namespaces need root: run this script with sudo" >&2; exit 1; }
    [ -x "$programs/weave" ] || { echo "$programs/weave is missing: run 'make build' first" >&2; exit 1; }
    for tool in ip nft ping unshare; do
        command -v $tool >/dev/null || { echo "the program $tool is missing: please install it" >&2; exit 1; }
    done
    # Without `env -i`, a variable such as WEAVE_MTU would change the agents.
    exec env -i PATH="$PATH" TERM="${TERM:-dumb}" \
        unshare --net --mount --propagation slave --pid --fork --kill-child --mount-proc "$BASH" "$0" "$programs" --inside
fi

mount -t tmpfs tutorial /run
cp -a /etc /run/etc
mount --bind /run/etc /etc
# The machine's resolvers are out of reach here, and some would send names that end in .local to multicast DNS.
rm -f /etc/resolv.conf /etc/nsswitch.conf
touch /etc/resolv.conf
echo 'hosts: files dns' > /etc/nsswitch.conf

ip link add switch up type bridge
mkdir /run/bin
for number in 1 2 3; do
    node=node$number
    ip netns add $node
    ip link add $node up master switch type veth peer name eth0 netns $node
    ip -n $node address add 192.168.0.$number/24 dev eth0
    ip -n $node link set eth0 up
    ip -n $node link set lo up

    # `node1 COMMAND` runs a command with the network, the host name and the folders of that node.
    cat > /run/bin/$node <<END
#!/bin/bash
export PATH=${programs@Q}:\$PATH WEAVE_RUN_DIR=/run/$node WEAVE_DATA_DIR=/run/$node-data WEAVE_CNI_PLUGIN_DIR=/run/$node-cni
exec ip netns exec $node unshare --uts sh -c 'echo $node > /proc/sys/kernel/hostname && exec "\$@"' $node "\$@"
END
    chmod +x /run/bin/$node
done

echo "node1, node2 and node3 are ready. 'exit' removes them."
PATH=/run/bin:$PATH PS1='tutorial# ' HISTFILE=/run/history exec bash --norc
