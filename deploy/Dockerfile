# Build from the project's root: docker build -f deploy/Dockerfile -t trimtab .
FROM rust:1-slim AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p trimtab

FROM debian:stable-slim
COPY --from=build /src/target/release/trimtab /usr/bin/trimtab
# /certs is for compose.yaml: a new volume gets the owner of the directory.
RUN useradd --system --uid 970 --create-home --home-dir /var/lib/trimtab trimtab && install -d -o trimtab -m 0700 /certs
USER 970
VOLUME /var/lib/trimtab
EXPOSE 7070
ENTRYPOINT ["/usr/bin/trimtab"]
CMD ["serve"]
