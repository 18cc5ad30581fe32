# A node in a container. From the top of the repository: docker build -t coel -f node/Dockerfile .
FROM rust:1.100-trixie AS build
WORKDIR /coel
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/coel/target \
    cargo build --release --locked -p coel-node && cp target/release/coel /usr/local/bin/coel

FROM debian:trixie-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 1000 coel && install -d -o coel -g coel /data
COPY --from=build /usr/local/bin/coel /usr/local/bin/coel
USER coel
ENV COEL_DATA=/data
VOLUME /data
ENTRYPOINT ["coel"]
CMD ["up"]
