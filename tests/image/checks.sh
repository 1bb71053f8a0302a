#!/usr/bin/env bash
# The part of run.sh that runs in the namespaces. It is their first process, so all daemons end with it.
#
# usage: checks.sh CACHE WORK-DIRECTORY CONTROL-GROUP
set -euo pipefail

fail() { echo "test-image: $*" >&2; exit 1; }

# Usage: expect TEXT COMMAND...
expect() {
    local output
    output=$("${@:2}" 2>&1) || fail "\`${*:2}\` failed: $output"
    [[ $output == *"$1"* ]] || fail "\`${*:2}\` did not print \"$1\": $output"
    echo "ok: ${*:2}"
}

# Usage: eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + 120))
    until "$@" > /dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.5
    done
}

[ $$ = 1 ] || fail "run tests/image/run.sh, which creates the namespaces"
cache=$1
work=$2
cgroup=$3

# The clone and the cache may be below a directory that is hidden afterwards.
mount -t tmpfs tmpfs /run
mkdir /run/{cache,work,clone}
mount --bind "$cache" /run/cache
mount --bind "$work" /run/work
mount --bind . /run/clone
cd /run/clone
for directory in /opt /var/lib /tmp; do mount -t tmpfs tmpfs "$directory"; done
mount --bind /run/cache/builder/root/usr /usr
unset TMPDIR "${!DOCKER_@}" "${!BUILDX_@}"
export PATH=/usr/sbin:/usr/bin HOME=/run/work BUILDKIT_PROGRESS=plain
ip link set lo up

registry=localhost:5000
echo "{version: 0.1, storage: {filesystem: {rootdirectory: /run/work/registry}}, http: {addr: '$registry'}}" > /run/registry.yaml
docker-registry serve /run/registry.yaml > /run/registry.log 2>&1 &
# Only containerd's store holds images for several architectures.
echo '{"features": {"containerd-snapshotter": true}}' > /run/daemon.json
dockerd --config-file /run/daemon.json --data-root /run/work/docker --cgroup-parent "/$cgroup" --iptables=false > /run/docker.log 2>&1 &
eventually docker version || fail "Docker does not start: $(tail /run/docker.log)"

rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
grep -q "^FROM .* rust:$rust-bookworm " deploy/image/Dockerfile || fail "the Dockerfile does not use Rust $rust, as Cargo.toml does"
tar -c -C /run/cache/base . -C /run/work .cargo vendor | zstd --fast | docker import - "rust:$rust-bookworm"

if docker buildx build -f deploy/image/Dockerfile --platform linux/riscv64 . 2> /run/refused.log; then
    fail "the Dockerfile accepts riscv64"
fi
expect "use --platform linux/amd64 or linux/arm64" cat /run/refused.log

page=docs/start/kubernetes.md
line=$(grep -m1 '^docker buildx build ' "$page") || fail "$page has no \`docker buildx build\`"
read -ra build <<< "${line/registry.example.org/$registry}"
"${build[@]}"

# The chart's default tag must be the page's.
version=$(sed -n 's/^appVersion: //p' deploy/chart/Chart.yaml)
image=$registry/weave-net:$version
docker image rm "$image"

for machine in x86_64 aarch64; do
    architecture=$(sed 's/x86_64/amd64/; s/aarch64/arm64/' <<< "$machine")
    run=(docker run --rm --pull always --network none --platform "linux/$architecture"
        --volume "/usr/bin/qemu-$machine:/qemu:ro" --entrypoint /qemu --env CNI_COMMAND=VERSION)
    expect "$version" "${run[@]}" "$image" /usr/bin/weave version
    # The plugin must run without the image's libraries.
    expect supportedVersions "${run[@]}" --tmpfs /lib "$image" /usr/bin/weave-net
    expect nf_tables "${run[@]}" "$image" /usr/sbin/iptables-nft-restore --version
    expect "comment match options" "${run[@]}" "$image" /usr/sbin/iptables-legacy --match comment --help
done

docker run --detach --name agent --privileged --read-only --tmpfs /run/weave --tmpfs /var/lib/weave "$image" launch
eventually docker exec agent weave status || fail "the agent does not start: $(docker logs agent 2>&1)"
timeout 120 docker exec agent weave prime
expect "Ready: yes" docker exec agent weave status
docker cp agent:/usr/share/doc/weave/LICENSES.txt /run/
echo "test-image: passed"
