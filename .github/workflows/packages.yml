# Builds and tests the files of a release. For a tag it also publishes them, once the repository
# is set up as RELEASING.md describes. PyPI trusts this workflow by its file name.
name: Packages

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

# The jobs that can publish run no code of the repository or of its dependencies.
permissions: {}

defaults:
  run:
    shell: bash

jobs:
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    outputs:
      version: ${{ steps.names.outputs.version }}
      registry: ${{ steps.names.outputs.registry }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: names
        env:
          REGISTRY_HOST: ${{ vars.REGISTRY_HOST || 'localhost' }}
        run: |
          version=$(deploy/packages/version)
          echo "version=$version" >>"$GITHUB_OUTPUT"
          echo "registry=$REGISTRY_HOST/${GITHUB_REPOSITORY_OWNER,,}" >>"$GITHUB_OUTPUT"
      - name: Check the tag against the version and the changelog
        if: github.ref_type == 'tag'
        run: deploy/packages/notes "$GITHUB_REF_NAME" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" >notes.md
      - uses: actions/upload-artifact@v4
        if: github.ref_type == 'tag'
        with:
          name: notes
          path: notes.md

  build:
    needs: plan
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    permissions:
      contents: read
    env:
      ARCH: ${{ matrix.arch }}
      VERSION: ${{ needs.plan.outputs.version }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup update --no-self-update stable
      - name: Make the links of the README work on PyPI
        run: |
          git show HEAD:README.md |
            deploy/packages/absolute-links "$GITHUB_SHA" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" >README.md
      - run: deploy/packages/build
      - run: tests/deploy/without-rust target/packages
      - name: Build the images
        run: |
          cp target/packages/dagmar deploy/docker
          for target in coordinator worker; do
            image=dagmar-$target:$VERSION
            docker build --target "$target" --tag "$image" \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" deploy/docker
            docker run --rm "$image" version
          done
          docker save dagmar-{coordinator,worker}:"$VERSION" |
            gzip >"target/packages/dagmar-images-$VERSION-$ARCH.tar.gz"
      - name: Archive the binary
        run: |
          tar --create --gzip --file "target/packages/dagmar-$VERSION-linux-$ARCH.tar.gz" \
            --owner=0 --group=0 LICENSE --directory target/packages dagmar
          rm target/packages/dagmar
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.arch }}
          if-no-files-found: error
          path: target/packages

  collect:
    needs: [plan, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
    env:
      REGISTRY: ${{ needs.plan.outputs.registry }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: release
      - run: deploy/packages/chart "$REGISTRY" release
      - run: sha256sum dagmar* >SHA256SUMS
        working-directory: release
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release

  registry:
    if: github.ref_type == 'tag' && vars.REGISTRY_HOST != ''
    needs: [plan, collect]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: release
    permissions:
      packages: write
    env:
      REGISTRY: ${{ needs.plan.outputs.registry }}
      VERSION: ${{ needs.plan.outputs.version }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Log in
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login "${REGISTRY%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
      # There is no tag `latest`: a restart must not upgrade a daemon.
      - name: Push the images
        run: |
          images=(dagmar-{coordinator,worker}:"$VERSION")
          for arch in amd64 arm64; do
            docker load --input "dagmar-images-$VERSION-$arch.tar.gz"
            for image in "${images[@]}"; do
              docker tag "$image" "$REGISTRY/$image-$arch"
              docker push "$REGISTRY/$image-$arch"
            done
          done
          for image in "${images[@]}"; do
            docker buildx imagetools create --tag "$REGISTRY/$image" "$REGISTRY/$image"-{amd64,arm64}
          done
      - run: helm push "dagmar-$VERSION.tgz" "oci://$REGISTRY/charts"

  # After the registry, because a file on PyPI can never be replaced.
  pypi:
    needs: registry
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  announce:
    needs: pypi
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - uses: actions/download-artifact@v4
        with:
          name: notes
      - env:
          GH_TOKEN: ${{ github.token }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          gh release create "$GITHUB_REF_NAME" dagmar* SHA256SUMS --repo "$GITHUB_REPOSITORY" \
            --verify-tag --title "$GITHUB_REF_NAME" --notes-file notes.md --prerelease="$IS_PRERELEASE"
