# Builds a compiled wheel for each supported Python, and the image. Both become artifacts of the run; nothing is published.
name: wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: [cp311, cp312, cp313, cp314, cp315]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - name: Build and audit the wheel, and run its demo, as pyproject.toml says
        run: |
          pip install cibuildwheel==4.4.0
          cibuildwheel --only ${{ matrix.python }}-manylinux_x86_64 --output-dir dist
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.python }}
          path: dist/*.whl
          if-no-files-found: error

  image:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - name: Build the image, and run its demo
        run: |
          docker build --file deploy/Dockerfile --tag bookkeeper-ledger .
          docker run --rm --env BOOKKEEPER_COMPILED=1 --env BOOKIE_CONF= bookkeeper-ledger bookkeeper demo
          docker save bookkeeper-ledger | gzip > bookkeeper-ledger.tar.gz
      - uses: actions/upload-artifact@v4
        with:
          name: image
          path: bookkeeper-ledger.tar.gz
          if-no-files-found: error
