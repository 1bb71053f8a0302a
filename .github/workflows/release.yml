# Builds the files of a tag, pushes its image and chart, and attaches the files to a draft.
# A maintainer compares, signs and publishes them: docs/development/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/check.yml

  long:
    uses: ./.github/workflows/check.yml
    with:
      stage: long

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      volumes:
        - /usr:/runner/usr
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "the tag $GITHUB_REF_NAME does not name the version in Cargo.toml" >&2; exit 1; }
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get update
          make tools release-tools
      - run: .github/free-disk.sh /runner/usr release
      - run: make release
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  # Only this job may write to the registry. The runner has skopeo and Helm.
  push:
    needs: [check, long, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: target/dist
      - name: Log in to the registry
        run: |
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      # The name of an image must be in lower case.
      - run: deploy/release/publish.sh "ghcr.io/${GITHUB_REPOSITORY,,}" target/dist
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist
          if-no-files-found: error

  # Only this job may write to the repository, and it runs no code of the build.
  draft:
    needs: push
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "weave ${GITHUB_REF_NAME#v}" --notes-file release-notes.md ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
