# Three replicas with TLS on one machine, for evaluation. See packaging/Dockerfile to build the d3b image.
#
#   docker compose -f packaging/compose.yml up -d
#   docker compose -f packaging/compose.yml exec -it d3b-1 d3bctl account create ann
#
# Until an account exists, a replica accepts only clients in its own container. To connect from the host, copy the CA:
#
#   docker compose -f packaging/compose.yml cp d3b-1:/certs/ca.crt .
#   d3bctl --ca ca.crt -e https://localhost:8055,https://localhost:8056,https://localhost:8057 --as ann status
name: d3b

x-replica: &replica
  image: d3b
  restart: unless-stopped
  stop_grace_period: 15s
  depends_on:
    certificates:
      condition: service_completed_successfully
  environment: &settings
    D3BD_HTTP_LISTEN: 0.0.0.0:8055
    D3BD_TLS_CERT: /certs/node.crt
    D3BD_TLS_KEY: /certs/node.key
    D3BD_PEER_REPLICAS: 1=d3b-1:8124,2=d3b-2:8124,3=d3b-3:8124
    D3BD_PEER_LISTEN: 0.0.0.0:8124
    D3BD_PEER_TLS_CERT: /certs/node.crt
    D3BD_PEER_TLS_KEY: /certs/node.key
    D3BD_PEER_TLS_CA: /certs/ca.crt
    # Used by d3bctl inside the container.
    D3B_ENDPOINTS: https://localhost:8055
    D3B_CA: /certs/ca.crt

services:
  # On first start, creates a CA and one certificate shared by all replicas.
  certificates:
    image: d3b
    user: root
    entrypoint: ["sh", "-ec"]
    command:
      - |
        cd /certs
        test -e node.crt && exit
        d3bd cert ca
        d3bd cert node --name node,d3b-1,d3b-2,d3b-3
        chown d3b *
    volumes: ["certs:/certs"]

  d3b-1:
    <<: *replica
    command: ["--id", "1"]
    ports: ["127.0.0.1:8055:8055"]
    volumes: ["data-1:/var/lib/d3b", "certs:/certs:ro"]
  d3b-2:
    <<: *replica
    command: ["--id", "2"]
    ports: ["127.0.0.1:8056:8055"]
    volumes: ["data-2:/var/lib/d3b", "certs:/certs:ro"]
  d3b-3:
    <<: *replica
    command: ["--id", "3"]
    ports: ["127.0.0.1:8057:8055"]
    volumes: ["data-3:/var/lib/d3b", "certs:/certs:ro"]

volumes:
  certs:
  data-1:
  data-2:
  data-3:
