# Runs Forebay and PostgreSQL in containers. First run `make image` and `docker load -i dist/forebay-image.tar`.
#
#   docker compose up                           start one node, with its API on port 8080
#   docker compose --profile cluster up proxy   start three nodes behind a proxy, on the same port
#   docker compose --profile cluster down       stop the nodes and keep their data; add --volumes to delete the data
#
# Change the database password before you expose the database to a network.

x-node: &node
  image: localhost/forebay:latest
  restart: unless-stopped
  stop_grace_period: 40s # must be longer than http.shutdown_timeout
  depends_on: {database: {condition: service_healthy}}

x-settings: &settings
  FOREBAY_DATABASE_URL: postgres://forebay:change-me@database/forebay?sslmode=disable

x-member: &member
  <<: *node
  profiles: [cluster]
  depends_on: {database: {condition: service_healthy}, certificate-3: {condition: service_completed_successfully}}

x-certificate: &certificate
  image: localhost/forebay:latest
  profiles: [cluster]

x-membership: &membership
  <<: *settings
  FOREBAY_HTTP_OPS_LISTEN: ":9090" # for the proxy's health checks; see doc/deployment.md
  FOREBAY_HTTP_TRUSTED_PROXIES: "[10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16]" # the proxy has no fixed address
  FOREBAY_CLUSTER_LISTEN: ":7070"
  FOREBAY_CLUSTER_PEERS: '{1: "forebay-1:7070", 2: "forebay-2:7070", 3: "forebay-3:7070"}'
  FOREBAY_CLUSTER_TLS_CA_FILE: /certs/ca.pem

services:
  database:
    image: postgres:17
    environment: {POSTGRES_USER: forebay, POSTGRES_PASSWORD: change-me}
    volumes: ["database:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, -U, forebay, -h, 127.0.0.1], interval: 2s, retries: 30}

  forebay:
    <<: *node
    environment: *settings
    ports: ["8080:8080"]
    volumes: ["standalone:/data"]

  # Each node gets only its own certificate and key. No node gets the CA's key, which would let it impersonate the others.
  certificate-1:
    <<: *certificate
    command: [cluster, certs, --ca, /tmp, --dir, /data, "1"]
    volumes: ["ca:/tmp", "certificate-1:/data"]
  certificate-2:
    <<: *certificate
    depends_on: {certificate-1: {condition: service_completed_successfully}}
    command: [cluster, certs, --ca, /tmp, --dir, /data, "2"]
    volumes: ["ca:/tmp", "certificate-2:/data"]
  certificate-3:
    <<: *certificate
    depends_on: {certificate-2: {condition: service_completed_successfully}}
    command: [cluster, certs, --ca, /tmp, --dir, /data, "3"]
    volumes: ["ca:/tmp", "certificate-3:/data"]

  forebay-1:
    <<: *member
    environment: {<<: *membership, FOREBAY_NODE: "1", FOREBAY_CLUSTER_TLS_CERT_FILE: /certs/node-1.pem, FOREBAY_CLUSTER_TLS_KEY_FILE: /certs/node-1-key.pem}
    volumes: ["node-1:/data", "certificate-1:/certs:ro"]
  forebay-2:
    <<: *member
    environment: {<<: *membership, FOREBAY_NODE: "2", FOREBAY_CLUSTER_TLS_CERT_FILE: /certs/node-2.pem, FOREBAY_CLUSTER_TLS_KEY_FILE: /certs/node-2-key.pem}
    volumes: ["node-2:/data", "certificate-2:/certs:ro"]
  forebay-3:
    <<: *member
    environment: {<<: *membership, FOREBAY_NODE: "3", FOREBAY_CLUSTER_TLS_CERT_FILE: /certs/node-3.pem, FOREBAY_CLUSTER_TLS_KEY_FILE: /certs/node-3-key.pem}
    volumes: ["node-3:/data", "certificate-3:/certs:ro"]

  proxy:
    image: haproxy:3.0 # runs as the user haproxy; doc/deployment.md explains the configuration, and adds TLS
    profiles: [cluster]
    depends_on: [forebay-1, forebay-2, forebay-3]
    ports: ["0.0.0.0:8080:8080"] # IPv6 clients would get Docker's private address, which is exempt from the limits
    entrypoint: [sh, -c, 'echo "$$CONFIG" > /tmp/haproxy.cfg && exec haproxy -W -db -f /tmp/haproxy.cfg']
    environment:
      CONFIG: |
        global
          fd-hard-limit 50000
        defaults
          mode http
          backlog 16384
          timeout check 2s
          timeout connect 2s
          timeout client 75s
          timeout server 75s
          option redispatch 1
          default-server inter 2s fastinter 100ms fall 3 rise 1 on-marked-down shutdown-sessions init-addr none resolvers docker
        frontend forebay
          bind :8080
          stick-table type ipv6 size 100k store conn_cur,conn_rate(10s)
          tcp-request connection accept if { src 127.0.0.0/8 10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 ::1 fc00::/7 }
          tcp-request connection reject if { src,ipmask(32,64),table_conn_rate(forebay) ge 2500 }
          tcp-request connection track-sc0 src,ipmask(32,64)
          tcp-request connection reject if { sc0_conn_cur gt 500 }
          # Replace the header, because the nodes trust all private addresses, which clients may have too.
          http-request set-header X-Forwarded-For %[src]
          use_backend unready if { nbsrv(ready) eq 0 }
          default_backend ready
        backend ready
          balance roundrobin
          option httpchk GET /readyz
          http-check expect error-status L7OKC status 200
          server node1 forebay-1:8080 check port 9090
          server node2 forebay-2:8080 check port 9090
          server node3 forebay-3:8080 check port 9090
        # If no node is ready, use the running nodes, which may still accept critical messages.
        backend unready
          balance roundrobin
          option httpchk GET /healthz
          server node1 forebay-1:8080 check
          server node2 forebay-2:8080 check
          server node3 forebay-3:8080 check
        resolvers docker
          parse-resolv-conf

volumes: {database: {}, standalone: {}, ca: {}, certificate-1: {}, certificate-2: {}, certificate-3: {}, node-1: {}, node-2: {}, node-3: {}}
