name: Set up
description: Installs the tools that xtask does not install, and restores the guest kernels
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - uses: actions/cache@v4
      with:
        path: ~/.cache/overlay-xtask/user-mode-linux-*
        key: kernels-${{ hashFiles('xtask/user-mode-linux/*') }}
