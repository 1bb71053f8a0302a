#cloud-config
# Installs weave on a new machine, and joins it to a locked mesh. Replace the three values. docs/start/automate.md explains them.
# The token is a secret, and every process that reaches the cloud's metadata service can read this file.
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
