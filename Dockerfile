# castd in a small image. Everything the build needs comes from crates.
FROM rust:1.100-slim-bookworm AS build
WORKDIR /src
COPY . .
# The commit for `castd --version`. The context has no .git.
ARG CASTD_GIT_SHA="Not provided"
RUN cargo build --profile dist --locked --workspace --bin castd --bin castctl --bin castutl --bin loadtest

FROM debian:bookworm-slim
# The image runs as root, as etcd's does: kubeadm's data directory belongs to root. `--user castd`
# and any other user work, too, and may create default.etcd in the working directory.
RUN useradd --system --uid 10001 --home-dir /var/lib/etcd --shell /usr/sbin/nologin castd \
 && install -d -o castd -g castd -m 1777 /var/lib/etcd
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/dist/castd /src/target/dist/castctl /src/target/dist/castutl /src/target/dist/loadtest /usr/local/bin/
COPY packaging/entrypoint /usr/local/bin/
# The commands that Kubernetes' manifests run.
RUN for tool in etcd:castd etcdctl:castctl etcdutl:castutl; do ln -s ${tool#*:} /usr/local/bin/${tool%:*}; done
WORKDIR /var/lib/etcd
VOLUME /var/lib/etcd
# As in etcd's image: clients and peers.
EXPOSE 2379 2380
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s \
  CMD ["/usr/local/bin/castd", "health", "--container"]
ENTRYPOINT ["/usr/local/bin/entrypoint"]
