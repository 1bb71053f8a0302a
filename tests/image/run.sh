#!/usr/bin/env bash
# Builds deploy/image/Dockerfile with the manual's command, and runs both images. Docker and its registry run in their own
# namespaces, without a network. The base image is that of fetch.sh, with the crates of Cargo.lock.
#
# usage: run.sh
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

fail() { echo "test-image: $*" >&2; exit 1; }

missing=()
for tool in apt-get cargo dpkg-scanpackages mmdebstrap unshare; do
    command -v "$tool" > /dev/null || missing+=("$tool")
done
[ ${#missing[@]} = 0 ] || fail "these tools are missing: ${missing[*]}"
namespaces=(unshare --fork --kill-child --pid --mount-proc --net)
"${namespaces[@]}" true || fail "cannot create namespaces: run the test as root"
mkdir -p target
[ "$(df --output=avail --block-size=1G target | tail -1)" -ge 12 ] || fail "needs 12 GB of free space in $PWD/target"

cache=$(tests/image/fetch.sh)
# Docker cannot keep its layers on an overlay file system, which /tmp is in a container.
work=$(mktemp -d "$PWD/target/test-image.XXXXXX")
cgroup=weave-${work##*/}

clean_up() {
    local job
    for job in $(jobs -pr); do kill -KILL "$job"; done
    # The control groups are busy until the kernel has ended their processes.
    for _ in {1..50}; do
        find /sys/fs/cgroup -depth -type d -path "*/$cgroup*" -delete 2> /dev/null && break
        sleep 0.1
    done
    rm -rf "$work"
}
trap clean_up EXIT

mkdir "$work/.cargo"
cargo vendor --locked --quiet --respect-source-config "$work/vendor"
# Unoptimised code compiles faster. The last option counts, so the wrapper overrides all profiles.
install /dev/stdin "$work/.cargo/unoptimised" << 'EOF'
#!/bin/sh
exec "$@" -C opt-level=0 -C debuginfo=0
EOF
cat > "$work/.cargo/config.toml" << 'EOF'
build.rustc-wrapper = "/.cargo/unoptimised"
profile.release.package.aws-lc-sys.opt-level = 0
source.crates-io.replace-with = "vendor"
source.vendor.directory = "/vendor"
EOF

"${namespaces[@]}" tests/image/checks.sh "$cache" "$work" "$cgroup" &
wait $!
