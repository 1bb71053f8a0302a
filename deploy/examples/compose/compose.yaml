# A counter of visits: nginx, a service and redis. The same file runs on every node. README.md has the commands.

networks:
  default:
    driver: weave
    ipam: {driver: weave}

x-common: &common
  # The agent's DNS server has this address on every node.
  dns: 169.254.67.83
  restart: unless-stopped

services:
  web:
    <<: *common
    image: nginx
    command: [nginx, -g, "daemon off;"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    ports: ["${PORT:-8080}:80"]
    depends_on: [api]

  api:
    <<: *common
    image: busybox
    command: [httpd, -f, -p, "8000", -h, /www]
    # As the first process of a container, httpd ignores SIGTERM.
    stop_signal: SIGKILL
    volumes: ["./count.sh:/www/cgi-bin/index.cgi:ro"]
    environment: {PROJECT: "${COMPOSE_PROJECT_NAME}"}
    depends_on: [db]

  db:
    <<: *common
    image: redis
    command: [redis-server, --protected-mode, "no", --dir, /data, --dbfilename, "${COMPOSE_PROJECT_NAME}.rdb"]
    volumes: ["data:/data"]

volumes:
  data:
