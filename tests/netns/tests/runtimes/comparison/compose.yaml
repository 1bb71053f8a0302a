# The keys of the Compose specification about networks and names. Each server answers with its name.
networks:
  default: &network {driver: $DRIVER, ipam: {driver: $IPAM}}
  back: *network
  local: {}

x-common: &common
  image: $IMAGE
  entrypoint: [nc, -ll, -p, "80", -e, /bin/busybox, echo]
  dns: $DNS
  dns_search: .
  security_opt: [apparmor=unconfined]
  stop_signal: SIGKILL

services:
  web:
    <<: *common
    command: web
    links: ["api.test:linked"]
    external_links: ["${COMPOSE_PROJECT_NAME}-api:external"]
    extra_hosts: ["extra:$OUTSIDE"]
  api.test:
    <<: *common
    command: api
    container_name: ${COMPOSE_PROJECT_NAME}-api
    hostname: host
    domainname: corp.test
    networks:
      default: {aliases: [api, Upper_Case, auth.example.test]}
      back: {aliases: [inner]}
  db:
    <<: *common
    command: db
    networks: [back]
  worker:
    <<: *common
    command: worker
    networks: [local]
