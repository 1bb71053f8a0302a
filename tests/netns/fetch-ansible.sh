#!/usr/bin/env bash
# Downloads a Debian 13 that can boot, with Ansible, cloud-init and SSH, into a cache folder outside the clone. Does nothing if it is
# there already. Takes half a minute and 300 MB.
#
# usage: fetch-ansible.sh [FOLDER]     default: ${XDG_CACHE_HOME:-$HOME/.cache}/weave-ansible-trixie
#
# Creates FOLDER/root. The tests start its systemd on a copy. The services of SSH and cloud-init are not enabled.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin" LC_ALL=C DEBIAN_FRONTEND=noninteractive
. "$(dirname "${BASH_SOURCE[0]}")/debian.sh"

NEEDS=root/usr/sbin/nft open_cache weave-ansible-trixie "$@"
unpack trixie "$cache" base-files bash dash coreutils diffutils findutils grep sed mount util-linux libc-bin dpkg netbase iproute2 procps \
    hostname systemd dbus apt python3-apt curl openssh-server openssh-client sudo ansible-core cloud-init nftables
cd "$cache/root"

# The following steps replace the scripts that dpkg runs at an installation.
ln -s mawk usr/bin/awk
ln -s nc.openbsd usr/bin/nc
rm -rf var/run && ln -s ../run var/run
chroot . systemd-sysusers --inline 'u root 0 - /root' 'u messagebus' 'u sshd' 'u deploy - - /home/deploy /bin/sh' > /dev/null 2>&1 ||
    fail "systemd-sysusers has failed"
echo 'Subsystem sftp internal-sftp' > etc/ssh/sshd_config
printf '%s required pam_permit.so\n' auth account session > etc/pam.d/other && rm etc/pam.d/sudo*
cat usr/share/ca-certificates/mozilla/*.crt > etc/ssl/certs/ca-certificates.crt

# Ansible logs in as `deploy`, with a key that each test creates. sshd refuses a locked account.
sed -i 's/^deploy:[^:]*/deploy:*/' etc/shadow
chroot . install -d -o deploy home/deploy
echo 'deploy ALL=(ALL) NOPASSWD: ALL' > etc/sudoers.d/deploy

# Without the compiled modules, each task of Ansible would compile them again on a new node.
chroot . python3 -m compileall -q -x ansible_test /usr/lib/python3.13 /usr/lib/python3/dist-packages > /dev/null ||
    fail "cannot compile the modules of Python"
# apt must know of the unpacked packages on which that of weave depends.
for package in libc6 libgcc-s1; do
    printf 'Package: %s\nStatus: install ok installed\nMaintainer: none\nArchitecture: %s\nVersion: 99\nDescription: unpacked\n\n' \
        "$package" "$(dpkg --print-architecture)"
    touch "var/lib/dpkg/info/$package.list"
done > var/lib/dpkg/status

# A node shares its kernel with the machine. So it keeps only the units and the modules of cloud-init that leave the kernel and the disks
# alone. cloud-init reads a local directory, and never looks for a cloud's metadata service.
find usr/lib/systemd/system/*.wants -type l ! -name 'dbus.*' ! -name 'systemd-journald*' ! -name systemd-journal-flush.service -delete
find usr/lib/systemd/system-generators -mindepth 1 -delete
cat > etc/cloud/cloud.cfg.d/99_test.cfg << 'END'
datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: [write_files]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts_user]
END
mkdir -p packages var/log/journal
touch "$cache/complete"
