# Three replicas on one host, with TLS and an admin account. See docs/operations/containers.md.
name: d3b

x-container: &container
  image: localhost/d3b
  # The setup service builds the image.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-peer-settings: &peer-settings
  D3BD_PEER_JOIN: d3b-1:8124,d3b-2:8124,d3b-3:8124
  D3BD_PEER_TLS_CERT: /etc/d3b/node.crt
  D3BD_PEER_TLS_KEY: /etc/d3b/node.key
  D3BD_PEER_TLS_CA: /etc/d3b/ca.crt

x-replica: &replica
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    setup: { condition: service_completed_successfully }
  environment:
    <<: *peer-settings
    D3BD_PEER_LISTEN: 0.0.0.0:8124
    D3BD_HTTP_LISTEN: 0.0.0.0:8055
    D3BD_TLS_CERT: /etc/d3b/node.crt
    D3BD_TLS_KEY: /etc/d3b/node.key
    D3BD_AUTH_INITIAL_ADMIN: admin
    D3BD_AUTH_INITIAL_PASSWORD_FILE: /etc/d3b/admin.password
    # For d3bctl inside the container.
    D3B_ENDPOINTS: https://localhost:8055
    D3B_CA: /etc/d3b/ca.crt

services:
  # Creates the CA and the admin password once, and renews the replicas' certificates at every `up`.
  # No other service mounts the CA's key.
  setup:
    <<: *container
    build: { context: .., dockerfile: packaging/Dockerfile }
    pull_policy: missing
    # New volumes belong to root.
    user: root
    cap_add: [CHOWN, DAC_OVERRIDE]
    network_mode: none
    healthcheck: { disable: true }
    working_dir: /var/lib/d3b
    entrypoint: [sh, -ec]
    command:
      - |
        umask 077
        [ -e ca.key ] || d3bd cert ca >/dev/null
        [ -s admin.password ] || head -c 24 /dev/urandom | basenc --base64url >admin.password
        for secrets in /secrets/*; do
          name=$${secrets##*/}
          d3bd cert node --name "$$name" --force >/dev/null
          cp "$$name.crt" "$$secrets/node.crt"
          cp "$$name.key" "$$secrets/node.key"
          cp ca.crt admin.password "$$secrets"
          chown d3b: "$$secrets"/*
        done
    volumes:
      - ca:/var/lib/d3b
      - secrets-1:/secrets/d3b-1
      - secrets-2:/secrets/d3b-2
      - secrets-3:/secrets/d3b-3

  # Bootstraps the cluster once. If all data volumes are lost later, `up` must not serve an empty cluster instead.
  init:
    <<: *container
    depends_on: [d3b-1, d3b-2, d3b-3]
    environment: *peer-settings
    healthcheck: { disable: true }
    working_dir: /var/lib/d3b
    entrypoint: [sh, -ec]
    command:
      - |
        if [ -e done ]; then
          echo 'the cluster was already bootstrapped; if all data volumes are lost, run: compose run --rm init "d3bd init"'
        else
          d3bd init
          touch done
        fi
    volumes: ["init:/var/lib/d3b", "secrets-1:/etc/d3b:ro"]

  d3b-1:
    <<: *replica
    command: ["--advertise", "d3b-1:8124"]
    ports: ["127.0.0.1:8055:8055"]
    volumes: ["data-1:/var/lib/d3b", "secrets-1:/etc/d3b:ro"]
  d3b-2:
    <<: *replica
    command: ["--advertise", "d3b-2:8124"]
    ports: ["127.0.0.1:8056:8055"]
    volumes: ["data-2:/var/lib/d3b", "secrets-2:/etc/d3b:ro"]
  d3b-3:
    <<: *replica
    command: ["--advertise", "d3b-3:8124"]
    ports: ["127.0.0.1:8057:8055"]
    volumes: ["data-3:/var/lib/d3b", "secrets-3:/etc/d3b:ro"]

volumes:
  ca:
  init:
  data-1:
  data-2:
  data-3:
  secrets-1:
  secrets-2:
  secrets-3:
