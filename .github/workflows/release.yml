# Builds and tries the files of a release, and attaches them to its tag. Nothing is sent to a package index or a
# registry. See "Making a release" in docs/contributing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      # The packages are for this release of Debian. The trial boots systemd.
      image: python:3.15-bookworm
      options: --privileged --init
      volumes:
        - /cache  # image layers cannot be kept on the container's own overlay file system
    env:
      DEBFULLNAME: ${{ vars.DEBFULLNAME }}
      DEBEMAIL: ${{ vars.DEBEMAIL }}
    steps:
      - name: Install the programs of the build and the trial
        run: |
          apt-get update -qq
          apt-get install -y -qq ca-certificates git openssl python3-venv binutils iproute2 procps chromium \
            libatomic1 mmdebstrap systemd-container buildah podman podman-compose runc netavark aardvark-dns iptables
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # the version and the trial of an upgrade need the history
          persist-credentials: false
      - name: Install micromamba, which provides the Python of the trial's systems
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Check that the tag is the version of its commit
        run: test "v$(python3 deploy/version.py)" = "$GITHUB_REF_NAME"
      # The other parts of the trial start podman or a kubelet, which need controllers in nested control groups. This
      # container delegates none, so whoever makes the release runs those parts before pushing the tag.
      - run: python3 deploy/run.py release --cache /cache --output dist/files --parts wheel git debian
      - uses: actions/upload-artifact@v7
        with:
          name: files
          path: dist/files
          if-no-files-found: error

  publish:
    needs: [test, build]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: files
          path: files
      - name: Attach the files to the tag
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" files/* --verify-tag --title "smtpmesh ${GITHUB_REF_NAME#v}" \
            --notes "CHANGELOG.md says what is new, and what you must do before you upgrade."
