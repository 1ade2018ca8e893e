# Everything on one machine: etcd, three storage nodes, two gateways with NBD and iSCSI,
# an S3 server with a bucket for cold data, a volume "demo", and Prometheus with alerts.
# docs/guide/howto/demo.md is a tour of it.
#
#   make demo         builds the images, starts everything, and opens the console
#   docker-compose exec gateway /firn console       prints another link that signs in
#
# Ports are published only on this machine's loopback address. The first gateway has
# NBD 10809, iSCSI 3260, API 7400 and HTTP 7480. The second one has the next number of
# each. Prometheus has 9090. `docker-compose --profile grafana up -d` adds Grafana, at 3000.
# These variables change the defaults:
#
#   FIRN_BIND         address of this machine on which to publish the ports; not 0.0.0.0
#   FIRN_NBD_PORT, FIRN_ISCSI_PORT, FIRN_API_PORT, FIRN_HTTP_PORT         of "gateway"
#   FIRN_NBD_PORT2, FIRN_ISCSI_PORT2, FIRN_API_PORT2, FIRN_HTTP_PORT2     of "gateway2"
#   FIRN_PROMETHEUS_PORT, FIRN_GRAFANA_PORT
#   FIRN_CAPACITY     disk space that each node may use (20G)
#   FIRN_DEMO_SIZE    size with which the volume "demo" is created (10G)
#   FIRN_MEMORY, FIRN_SSD_SIZE      cache sizes of each gateway (256M, 1G)
#   FIRN_TIER_AFTER   data that has not been written for this long, such as 7d, moves to S3
#                     (never: it moves only by `firn tier now`)
#   FIRN_IMAGE, FIRN_ETCD_IMAGE, FIRN_S3_IMAGE      names of the images
#   FIRN_PROMETHEUS_IMAGE, FIRN_GRAFANA_IMAGE
#                     FIRN_ETCD_IMAGE may be a stock image of etcd; `docker pull` it first
#   FIRN_LOG_LEVEL    log level of nodes and gateways (info)
#
# Traffic between the containers is not encrypted (--insecure), and the keys of the S3
# server are in this file. That is acceptable because the containers' network exists only
# on this machine. For any other network, docs/reference/operations.md explains what to change.
version: "3.7"

# No service is root or has capabilities, and each writes to nothing but its volume.
x-confined: &confined
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

x-firn: &firn
  <<: *confined
  image: ${FIRN_IMAGE:-firn}
  build: {context: ., target: firn}
  stop_grace_period: 30s

# Settings that nodes and gateways share.
x-cluster: &cluster
  FIRN_ETCD: http://etcd:2379
  FIRN_INSECURE: "true"
  FIRN_LOG_LEVEL: ${FIRN_LOG_LEVEL:-info}

x-node: &node
  <<: *firn
  depends_on: [etcd, s3]
  environment:
    <<: *cluster
    FIRN_LISTEN: 0.0.0.0:7410
    FIRN_HTTP: 0.0.0.0:7490
    FIRN_DISK: /data=${FIRN_CAPACITY:-20G}
    FIRN_TIER: s3://firn/demo?endpoint=http://s3:7070
    FIRN_TIER_AFTER: ${FIRN_TIER_AFTER:-never}
    AWS_ACCESS_KEY_ID: &s3-key demo
    AWS_SECRET_ACCESS_KEY: &s3-secret only-for-the-demo
  healthcheck: &ready
    test: ["CMD", "/probe", "http://127.0.0.1:7490/readyz"]
    interval: 5s
    timeout: 6s
    start_period: 30s

x-gateway: &gateway
  <<: *firn
  depends_on: [etcd]
  environment:
    <<: *cluster
    FIRN_NBD: 0.0.0.0:10809
    FIRN_ISCSI: 0.0.0.0:3260
    FIRN_API: 0.0.0.0:7400
    FIRN_HTTP: 0.0.0.0:7480
    FIRN_MEMORY: ${FIRN_MEMORY:-256M}
    FIRN_SSD: /data/ssd
    FIRN_SSD_SIZE: ${FIRN_SSD_SIZE:-1G}
  healthcheck:
    <<: *ready
    test: ["CMD", "/probe", "http://127.0.0.1:7480/readyz"]

services:
  # Gives the volume of etcd to the containers' user: a new volume gets the owner that the folder has
  # in the first image that uses it, and stock images of etcd have no such folder.
  etcd-data:
    <<: *firn
    restart: "no"
    command: version
    volumes: ["etcd:/data"]

  # A single member, for trials only. In production, run three members, or use an existing etcd. The
  # settings are variables because images differ in how they take flags.
  etcd:
    <<: *confined
    image: ${FIRN_ETCD_IMAGE:-firn-etcd}
    build: {context: ., target: etcd}
    depends_on:
      etcd-data: {condition: service_completed_successfully}
    environment:
      ETCD_NAME: etcd
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd:2380
      ETCD_INITIAL_CLUSTER: etcd=http://etcd:2380
      ETCD_AUTO_COMPACTION_MODE: revision
      ETCD_AUTO_COMPACTION_RETENTION: "1000"
      ETCD_LOG_LEVEL: warn
    volumes: ["etcd:/data"]

  # versitygw, which stores objects in a folder. The image contains the bucket "firn".
  s3:
    <<: *confined
    image: ${FIRN_S3_IMAGE:-firn-s3}
    build: {context: ., target: s3}
    environment:
      ROOT_ACCESS_KEY_ID: *s3-key
      ROOT_SECRET_ACCESS_KEY: *s3-secret
    volumes: ["s3:/data"]

  node1:
    <<: *node
    hostname: node1
    command: node --id 1 --zone zone1 --advertise node1:7410
    volumes: ["node1:/data"]

  node2:
    <<: *node
    hostname: node2
    command: node --id 2 --zone zone2 --advertise node2:7410
    volumes: ["node2:/data"]

  node3:
    <<: *node
    hostname: node3
    command: node --id 3 --zone zone3 --advertise node3:7410
    volumes: ["node3:/data"]

  gateway:
    <<: *gateway
    hostname: gateway
    command: >-
      gateway --id gateway --data /data --advertise gateway:7400
      --advertise-nbd ${FIRN_BIND:-127.0.0.1}:${FIRN_NBD_PORT:-10809}
      --advertise-iscsi ${FIRN_BIND:-127.0.0.1}:${FIRN_ISCSI_PORT:-3260}
      --advertise-http http://${FIRN_BIND:-127.0.0.1}:${FIRN_HTTP_PORT:-7480}
    ports:
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_NBD_PORT:-10809}:10809"
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_ISCSI_PORT:-3260}:3260"
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_API_PORT:-7400}:7400"
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_HTTP_PORT:-7480}:7480"
    volumes: ["gateway:/data"]

  gateway2:
    <<: *gateway
    hostname: gateway2
    command: >-
      gateway --id gateway2 --data /data --advertise gateway2:7400
      --advertise-nbd ${FIRN_BIND:-127.0.0.1}:${FIRN_NBD_PORT2:-10810}
      --advertise-iscsi ${FIRN_BIND:-127.0.0.1}:${FIRN_ISCSI_PORT2:-3261}
      --advertise-http http://${FIRN_BIND:-127.0.0.1}:${FIRN_HTTP_PORT2:-7481}
    ports:
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_NBD_PORT2:-10810}:10809"
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_ISCSI_PORT2:-3261}:3260"
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_API_PORT2:-7401}:7400"
      - "${FIRN_BIND:-127.0.0.1}:${FIRN_HTTP_PORT2:-7481}:7480"
    volumes: ["gateway2:/data"]

  # Creates the volume and exits. It is restarted until three nodes are up.
  create-demo:
    <<: *firn
    restart: on-failure
    depends_on: [gateway, node1, node2, node3]
    environment: {FIRN_INSECURE: "true"}
    command: volume create demo ${FIRN_DEMO_SIZE:-10G} --replicas 3 --if-missing --api gateway:7400

  # Scrapes nodes and gateways, and evaluates deploy/prometheus/alerts.yml. Where no registry
  # is reachable, `make prometheus` builds the image.
  prometheus:
    <<: *confined
    image: ${FIRN_PROMETHEUS_IMAGE:-prom/prometheus:v2.42.0}
    user: "65534:65534"
    # `docker compose up --wait` (v2) takes a service that has exited for a failure, unless another
    # one waits for it to complete.
    depends_on:
      create-demo: {condition: service_completed_successfully}
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.size=1GB
    healthcheck:
      <<: *ready
      test: ["CMD", "/bin/promtool", "query", "instant", "http://127.0.0.1:9090", "up"]
    ports: ["${FIRN_BIND:-127.0.0.1}:${FIRN_PROMETHEUS_PORT:-9090}:9090"]
    volumes: ["./deploy/prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]

  # Shows the dashboard of deploy/grafana to whoever reaches the port. Nobody can log in.
  grafana:
    <<: *confined
    profiles: [grafana]
    depends_on: [prometheus]
    image: ${FIRN_GRAFANA_IMAGE:-grafana/grafana:11.6.0}
    user: "472:0"
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/firn.json
    ports: ["${FIRN_BIND:-127.0.0.1}:${FIRN_GRAFANA_PORT:-3000}:3000"]
    tmpfs: [/tmp]
    volumes:
      - ./deploy/grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./deploy/grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
      - grafana:/var/lib/grafana

volumes:
  etcd:
  s3:
  node1:
  node2:
  node3:
  gateway:
  gateway2:
  prometheus:
  grafana:
