# A cluster of three members, like that of scripts/cluster:
#
#   docker compose up --build
#   export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379
#   etcdctl endpoint status --cluster -w table
#
# `docker compose kill m2` and `docker compose start m2` stop and restart a member. The
# advertised client URLs are those for clients on the host. A member that has lost its volume
# joins again: see docs/CLUSTER.md#docker-compose.
name: castd

x-member: &member
  image: castd
  user: castd
  # Only a member's very first start may found the cluster. Otherwise two emptied members would found an empty one.
  command:
    - sh
    - -ec
    - |
      if [ -e "/var/tmp/$$ETCD_NAME.started" ]; then
        exec castd join --endpoints http://m1:2379,http://m2:2379,http://m3:2379
      fi
      : >"/var/tmp/$$ETCD_NAME.started"
      exec castd
  restart: on-failure
  # Time to transfer leadership and to write the last checkpoint.
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "/usr/local/bin/castd", "health", "http://127.0.0.1:2379"]
    interval: 5s
    timeout: 3s
    start_period: 20s

x-shared: &shared
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_DATA_DIR: /var/lib/etcd/data
  ETCD_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: castd-compose

services:
  m1:
    <<: *member
    # Only one service builds the image: parallel builds may fail, as they share its name.
    build: .
    environment:
      <<: *shared
      ETCD_NAME: m1
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m1:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://127.0.0.1:2379
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/etcd", "founders:/var/tmp"]
  m2:
    <<: *member
    environment:
      <<: *shared
      ETCD_NAME: m2
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m2:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://127.0.0.1:22379
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/etcd", "founders:/var/tmp"]
  m3:
    <<: *member
    environment:
      <<: *shared
      ETCD_NAME: m3
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m3:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://127.0.0.1:32379
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/etcd", "founders:/var/tmp"]

volumes:
  m1:
  m2:
  m3:
  # Records which members have started. It takes the permissions of /var/tmp, so the user castd can write to it.
  founders:
