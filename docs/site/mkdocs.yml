# The documentation as a site: docs/site/build DIRECTORY. The script puts the pages beside this file.
site_name: Dagmar
docs_dir: pages
theme:
  name: readthedocs
  navigation_depth: 3
  # It would come from another site.
  highlightjs: false
extra_css: [site.css]
markdown_extensions:
  - toc: {permalink: true}
nav:
  - Start: README.md
  - The first five minutes: docs/tour.md
  - Pipelines:
      - The pipeline file: docs/pipelines.md
      - Python steps: docs/python.md
      - Pipelines in Python: docs/sdk.md
      - The Python package: docs/python-reference.md
      - Pipelines in Rust: docs/rust.md
      - Configuration files: docs/configuration.md
      - From Magnus or runnable: docs/from-magnus.md
  - Looking at runs:
      - The command line: docs/cli.md
      - All commands and flags: docs/commands.md
      - The page: docs/page.md
      - Errors: docs/errors.md
  - Clusters:
      - A cluster: docs/cluster.md
      - On servers: docs/deploy.md
      - Slurm, Nomad and Kubernetes: docs/scale.md
      - Security: docs/security.md
  - Other engines:
      - The first workflow on Argo: docs/argo-tutorial.md
      - Argo: docs/argo.md
      - AWS Step Functions: docs/step-functions.md
  - Extending Dagmar: docs/extending.md
  - Dagmar and others: docs/compared.md
  - Inside:
      - What is promised: docs/contract.md
      - Faults that are tried: docs/faults.md
      - Leases: docs/leases.md
      - Benchmarks: docs/concepts/benchmarks.md
      - Architecture: ARCHITECTURE.md
      - Decisions: docs/decisions/index.md
      - Contributing: CONTRIBUTING.md
      - Security policy: SECURITY.md
      - Changelog: CHANGELOG.md
  - Examples: examples/index.md
# A link that leads nowhere, or a page that is not in the list, fails the build.
validation:
  nav: {omitted_files: warn, not_found: warn}
  links: {not_found: warn, anchors: warn, unrecognized_links: info}
not_in_nav: docs/decisions/0*
