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
  check:
    uses: ./.github/workflows/check.yml
  build:
    runs-on: ubuntu-24.04
    # The packages need a C library that is at least as new as this container's.
    container: rust:1.100-bookworm
    outputs:
      image: ${{ steps.dist.outputs.image }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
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
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
  # This job has the only token that can write, and it runs no build script.
  publish:
    needs: [check, build]
    runs-on: ubuntu-24.04
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      IMAGE: ${{ needs.build.outputs.image }}
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: dist
      - run: sha256sum --check SHA256SUMS
      - run: skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
      - uses: actions/attest-build-provenance@96278af6caaf10aea03fd8d33a09a777ca52d62f # v3.2.0
        with:
          subject-checksums: SHA256SUMS
      - id: push
        run: |
          skopeo copy --all --digestfile "$RUNNER_TEMP/digest" "oci-archive:$(ls overlay-*.oci.tar)" "docker://$IMAGE"
          echo "name=${IMAGE%:*}" >> "$GITHUB_OUTPUT"
          echo "digest=$(cat "$RUNNER_TEMP/digest")" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@96278af6caaf10aea03fd8d33a09a777ca52d62f # v3.2.0
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes ./*
