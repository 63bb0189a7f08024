# The image of the GitHub workflows. It has Rust, a C compiler, git and Python.
FROM rust:1-bookworm
RUN apt-get update && apt-get install --yes --no-install-recommends less python3-venv && \
  rm -r /var/lib/apt/lists
RUN rustup component add clippy rustfmt rust-src
