# shellcheck shell=bash
# Finds the programs for a test script. CASTD_BIN may name another server than that of `.ci/run programs`.
REFERENCE=$(realpath -m "$(dirname "${BASH_SOURCE[0]}")/../target/reference")
CASTD_BIN=$(realpath -m "${CASTD_BIN:-$REFERENCE/../ci/castd}")
PROGRAMS=$(dirname "$CASTD_BIN")
export CASTD_BIN PROGRAMS REFERENCE
