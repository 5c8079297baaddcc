# The Kubernetes controller as one static binary in an empty image:
#
#     docker build -f deploy/kubernetes.Dockerfile -t gogate-kubernetes .
#
# This is not a stage of deploy/Dockerfile, because Docker without BuildKit would then compile the controller for the gateway's image too.

# The Rust version is that of deploy/profile/compiler, so that both images have the same compiler and base image.
FROM rust:1.100.1-slim-bookworm AS build
WORKDIR /build
COPY . .
# Cargo requires a source file in every member of the workspace.
RUN mkdir -p jepsen-lite/src /image/doc && touch jepsen-lite/src/main.rs \
    && deploy/build --controller \
    && cp target/controller/gogate-kubernetes /image/ \
    && cp LICENSE /image/doc/ \
    && deploy/notices gogate-kubernetes >/image/doc/THIRD-PARTY-NOTICES

FROM scratch
COPY --from=build /image/gogate-kubernetes /
COPY --from=build /image/doc /usr/share/doc/gogate-kubernetes
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /usr/share/doc/ca-certificates/copyright /usr/share/doc/ca-certificates/
USER 65532:65532
ENV PATH=/
ENTRYPOINT ["/gogate-kubernetes"]
