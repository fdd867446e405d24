name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
defaults:
  run:
    shell: bash
jobs:
  build:
    runs-on: ubuntu-24.04
    # The packages need a C library that is at least as new as this container's.
    container: rust:1.95-bookworm
    outputs:
      image: ${{ steps.dist.outputs.image }}
    steps:
      - uses: actions/checkout@v5
        with:
          # xtask reads the previous release and the version from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - id: dist
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          echo "image=$image" >> "$GITHUB_OUTPUT"
          cargo xtask dist --target x86_64,aarch64 --image "$image"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
  # This job has the only token that can write, and it runs no build script.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      IMAGE: ${{ needs.build.outputs.image }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - run: sha256sum --check SHA256SUMS
      - run: skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
      - run: skopeo copy --all "oci-archive:$(ls overlay-*.oci.tar)" "docker://$IMAGE"
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes ./*
