# The Kubernetes controller as one static binary in an empty image:
#
#     docker build -f deploy/kubernetes.Dockerfile -t gogate-kubernetes .
#
# This is not a stage of deploy/Dockerfile, because Docker without BuildKit would then compile the controller for the gateway's image too.

FROM rust:1-slim-bookworm AS build
WORKDIR /build
COPY . .
# Cargo requires a source file in every member of the workspace. `host-tuple` keeps the flags away from procedural macros.
RUN mkdir -p jepsen-lite/src && touch jepsen-lite/src/main.rs \
    && RUSTFLAGS=-Ctarget-feature=+crt-static cargo build --release --locked --target host-tuple -p gogate-kubernetes \
    && cp target/*/release/gogate-kubernetes /

FROM scratch
COPY --from=build /gogate-kubernetes /
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
USER 65532:65532
ENV PATH=/
ENTRYPOINT ["/gogate-kubernetes"]
