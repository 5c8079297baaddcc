# gogate as one static binary in an empty image:
#
#     docker build -f deploy/Dockerfile -t gogate .
#     docker run --rm gogate version

# The Rust version must be that of deploy/profile/compiler, because the PGO profile applies to no other compiler.
FROM rust:1.100.1-slim-bookworm AS build
ENV REQUIRE_PGO=true
# `dist` is fully optimised. `quick` compiles much faster, but uses more CPU per request; see docs/design/benchmarks.md#build-profiles.
ARG PROFILE=dist
WORKDIR /build
COPY deploy/build deploy/
COPY deploy/profile deploy/profile

# The dependencies are a layer of their own, so that a change of gogate's sources does not compile them again: cargo is
# shown the manifests, the wire format, and empty crates.
COPY Cargo.toml Cargo.lock ./
COPY proto proto
COPY client/Cargo.toml client/
COPY cluster/Cargo.toml cluster/
COPY crates/admin/Cargo.toml crates/admin/
COPY crates/allocator/Cargo.toml crates/allocator/
COPY crates/api/Cargo.toml crates/api/
COPY crates/backoff/Cargo.toml crates/backoff/
COPY crates/config/Cargo.toml crates/config/
COPY crates/consumers/Cargo.toml crates/consumers/
COPY crates/control/Cargo.toml crates/control/
COPY crates/http/Cargo.toml crates/http/
COPY crates/import/Cargo.toml crates/import/
COPY crates/kubernetes/Cargo.toml crates/kubernetes/
COPY crates/models/Cargo.toml crates/models/
COPY crates/proxy/Cargo.toml crates/proxy/
COPY crates/site/Cargo.toml crates/site/
COPY crates/state/Cargo.toml crates/state/
COPY crates/telemetry/Cargo.toml crates/telemetry/
COPY crates/tls/Cargo.toml crates/tls/
COPY jepsen-lite/Cargo.toml jepsen-lite/
RUN for package in . client cluster crates/*; do mkdir -p $package/src && touch $package/src/lib.rs; done \
    && mkdir -p jepsen-lite/src \
    && echo 'fn main() {}' | tee src/main.rs > jepsen-lite/src/main.rs \
    && deploy/build "--$PROFILE"

COPY LICENSE ./
COPY deploy/notices deploy/notices.awk deploy/system-libraries deploy/
RUN mkdir -p /image/doc && cp LICENSE /image/doc/ && deploy/notices gogate >/image/doc/THIRD-PARTY-NOTICES

COPY client client
COPY cluster cluster
COPY crates crates
COPY src src
# Newer than the empty crates, whatever time the checkout gave the files.
RUN find src client cluster crates -name '*.rs' -exec touch {} + \
    && deploy/build "--$PROFILE" \
    && mkdir -p /image/data \
    && cp "target/$PROFILE/gogate" /image/

FROM scratch
COPY --from=build /image/gogate /gogate
COPY --from=build /image/doc /usr/share/doc/gogate
# Whom gogate trusts where a document names `https://` and no `ca_file`; SSL_CERT_FILE names another file.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /usr/share/doc/ca-certificates/copyright /usr/share/doc/ca-certificates/
# A new volume that is mounted here takes over the owner.
COPY --from=build --chown=65532:65532 /image/data /data
USER 65532:65532
# Loopback is the container's own: without `expose` nobody outside would reach a listener that a document has there.
ENV PATH=/ GOGATE_NODE_DATA_DIR=/data GOGATE_GATEWAY_EXPOSE=web
# Web, admin and peers: the default ports.
EXPOSE 8080 8080/udp 7070 7170
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=3 CMD ["/gogate", "ready"]
ENTRYPOINT ["/gogate"]
CMD ["serve"]
