# A local cluster that trains examples/digits.py and then exits: docker compose up
name: ps

x-common: &common
  image: ps-digits
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
    args:
      EXTRAS: demo # scikit-learn, for the digits dataset
  user: ${UID:-1000}:1000 # run `export UID` first: only the owner of cluster.key can read it
  environment:
    PS_CONTROLLER: controller:7070
    PS_KEY: /run/secrets/cluster.key
    OMP_NUM_THREADS: 1 # cores / workers
  secrets:
    - cluster.key
  volumes:
    - checkpoints:/checkpoints # shared by all services
    - ../../examples:/scripts:ro
  tmpfs:
    - /tmp
  healthcheck:
    test: python -c "from urllib.request import urlopen; urlopen('http://127.0.0.1:7080/alive', timeout=5)"
    interval: 10s
    start_period: 1m
  init: true
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  stop_grace_period: 5m # time to write the final checkpoint

services:
  # Compose stops services in reverse `depends_on` order. The controller must stop first, while the others can still
  # write the final checkpoint.
  controller:
    <<: *common
    depends_on: [server-1, server-2, worker]
    command:
      - controller
      - --host=0.0.0.0
      - --http=0.0.0.0:7080
      - --servers=2
      - --workers=${WORKERS:-2}
      - --optimizer=sgd:lr=1
      - --checkpoint-dir=/checkpoints
      - --save=/checkpoints/model.safetensors
    ports:
      - 127.0.0.1:7070:7070
      - 127.0.0.1:7080:7080

  server-1:
    <<: *common
    command: [server, --listen=0.0.0.0:7071, --advertise=server-1, --http=0.0.0.0:7080]

  server-2:
    <<: *common
    command: [server, --listen=0.0.0.0:7071, --advertise=server-2, --http=0.0.0.0:7080]

  worker:
    <<: *common
    command: [worker, --http=0.0.0.0:7080, /scripts/digits.py]
    deploy:
      replicas: ${WORKERS:-2}

secrets:
  cluster.key:
    file: cluster.key # psctl key cluster.key

volumes:
  checkpoints:
