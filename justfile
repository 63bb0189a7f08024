# Common tasks; see CONTRIBUTING.md. Cargo commands use `--workspace`, which selects the same
# features each time and so avoids rebuilds.

# List the recipes
default:
    @just --list

# Run the CLI: just run ls
[positional-arguments]
run *args:
    cargo run --quiet -- "$@"

# Run the quick tests whose names contain the filter
test *filter:
    cargo test --workspace {{ filter }}

# Run the other tests of the whole program: just it retry::
it *filter:
    cargo test --workspace --test it {{ filter }}

# Run the tests that need root or extra tools
system *filter:
    cargo test --workspace --test system {{ filter }}

# Run the simulator, optimised
sim seeds="60":
    DAGMAR_SEEDS={{ seeds }} .ci/extended simulation

# Lint, type-check and test the Python SDK
python *args:
    cargo build
    sdk/python/check {{ args }}

# Lint, type-check and test the web UI; needs Node.js and Chromium
web *args:
    cargo build
    web/check {{ args }}

# Format the Rust code
fmt:
    cargo fmt --all

# Run the linters; needs typos, actionlint, buf and cargo-deny
lint:
    cargo fmt --all --check
    typos
    actionlint
    buf lint proto
    buf breaking proto --against proto/released.binpb
    cargo deny check --allow duplicate bans licenses sources
    cargo clippy --workspace --all-targets -- -D warnings

# Regenerate the pages in docs/reference, and the Python options of a task, from the source
generate:
    DAGMAR_WRITE_PAGES=1 cargo test --workspace --lib commands::reference
    cargo build
    sdk/python/check --update-docs -k reference

# Create the missing golden files; existing ones are never rewritten
golden:
    DAGMAR_WRITE_GOLDEN=1 cargo test --workspace --lib --test it golden

# Record the API of a release, which later changes must not break
freeze-api:
    buf build proto --exclude-source-info -o proto/released.binpb

# Build the documentation site in target/site; needs zensical
docs:
    docs/site/build target/site

# Build the binary, the Debian package and the wheel in target/packages
packages:
    deploy/packages/build

# Run everything that CI runs
ci:
    .ci/run

# Run long suites: just extended fuzz mutants
extended *suites:
    .ci/extended {{ suites }}
