#cloud-config
# Installs weave on a new machine, and joins it to a locked mesh. Replace the three values. docs/start/automate.md explains them.
# The token is a secret, and the cloud's metadata service serves this file. So the rules below keep containers from that service.
packages: [nftables]
write_files:
  - path: /etc/block-metadata.nft
    content: |
      table inet block_metadata
      flush table inet block_metadata
      table inet block_metadata {
        chain forward {
          type filter hook forward priority filter; policy accept;
          # Some clouds serve DNS at the same address.
          meta l4proto { tcp, udp } th dport 53 accept
          # Add your cloud's address if it has another one. Those of IPv6 belong to AWS, Google Cloud and OpenStack.
          ip daddr 169.254.169.254 drop
          ip6 daddr { fd00:ec2::254, fd20:ce::254, fe80::a9fe:a9fe } drop
        }
      }
  - path: /etc/systemd/system/weave.service.d/block-metadata.conf
    content: |
      [Unit]
      # That unit deletes all rules when it starts.
      After=nftables.service
      [Service]
      # The agent starts only with the rules, and containers start after the agent.
      ExecStartPre=+/usr/sbin/nft --file /etc/block-metadata.nft
runcmd:
  - |
    set -eu
    url='https://packages.example.org/weave.deb'
    sha256='CHECKSUM'
    token='TOKEN'

    curl --fail --silent --show-error --location --retry 10 --retry-connrefused --output /var/cache/weave.deb "$url"
    echo "$sha256  /var/cache/weave.deb" | sha256sum --check
    dpkg --install /var/cache/weave.deb

    # Only root can read this file. With a wrong or empty token, the agent refuses to start, so it cannot bootstrap a second mesh.
    echo "WEAVE_TOKEN=$token" >> /etc/weave/weave.env
    systemctl enable --now weave
    weave prime --timeout 5m
