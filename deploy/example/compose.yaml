# A registry, Envoy and two releases of a web app. See docs/guides/compose.md.
#
#   docker compose up --detach --wait
#
# The console is at http://127.0.0.1:7090, and the app at http://127.0.0.1:8080.
name: trimtab-example

x-trimtab: &trimtab
  image: trimtab
  pull_policy: never

x-release: &release
  image: python:3.13-alpine
  entrypoint: /opt/trimtab/trimtab run --service catalog
  environment:
    TRIMTAB_ENDPOINTS: registry:7070
  volumes:
    - binary:/opt/trimtab:ro
    - ./catalog.py:/opt/catalog.py:ro
  # `always` and `unless-stopped` would restart a release after its teardown.
  restart: on-failure
  # Allow time to drain.
  stop_grace_period: 30s
  depends_on: &dependencies
    install: {condition: service_completed_successfully}
    registry: {condition: service_started, required: false}

services:
  catalog-v1:
    <<: *release
    command: --group v1 --port 8000 --check /health -- python3 /opt/catalog.py v1
    healthcheck:
      test: [CMD, /opt/trimtab/trimtab, wait, catalog, v1]
      start_period: 2m
      start_interval: 1s

  catalog-v2:
    <<: *release
    command: --group v2 --port 8000 --check /health -- python3 /opt/catalog.py v2 --error-rate 0.3
    depends_on:
      <<: *dependencies
      # The first release to become ready receives all traffic. Delete this along with v1.
      catalog-v1: {condition: service_healthy}

  registry:
    <<: *trimtab
    # Without TLS, anyone who can connect can change routes, so only publish ports on loopback.
    command: >-
      serve --insecure --listen 0.0.0.0:7070 --advertise registry:7070
      --xds 0.0.0.0:7080 --http 0.0.0.0:7090
    ports: ["127.0.0.1:7090:7090"]
    volumes: ["registry:/var/lib/trimtab"]
    restart: unless-stopped

  envoy:
    image: envoyproxy/envoy:distroless-v1.40.2
    entrypoint: /usr/local/bin/envoy
    command: >-
      --config-path /var/lib/trimtab/envoy.json --disable-hot-restart --concurrency 2
      --log-level warning --skip-deprecated-logs
    # The user that owns the bootstrap file.
    user: "970:970"
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["envoy:/var/lib/trimtab:ro"]
    restart: unless-stopped
    depends_on:
      envoy-bootstrap: {condition: service_completed_successfully}

  envoy-bootstrap:
    <<: *trimtab
    command: >-
      xds bootstrap catalog --for envoy --gateway --listen 0.0.0.0:8080 --node envoy
      --servers registry:7080 --out envoy.json
    volumes: ["envoy:/var/lib/trimtab"]

  # Canary analysis needs requests to analyze.
  traffic:
    image: python:3.13-alpine
    command:
      - sh
      - -c
      - |
        until wget -q -O /dev/null http://envoy:8080/; do sleep 2; done
        while sleep 0.05; do wget -q -O /dev/null http://envoy:8080/; done
    stop_signal: SIGKILL
    depends_on: [envoy]

  # Docker fills the new volume with the image's static binary, which then runs in any image.
  # After rebuilding the image, discard that copy, but keep the registry's data:
  #   docker compose down && docker volume rm trimtab-example_binary
  install:
    <<: *trimtab
    build: {context: ../.., dockerfile: deploy/Dockerfile}
    command: --version
    volumes: ["binary:/usr/bin"]

  # docker compose run --rm cli status
  cli:
    <<: *trimtab
    profiles: [cli]
    environment:
      TRIMTAB_ACTOR: ${USER:-compose}
      TRIMTAB_ENDPOINTS: registry:7070

volumes:
  binary:
  envoy:
  registry:
