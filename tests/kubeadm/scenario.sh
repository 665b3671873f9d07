# shellcheck shell=bash
# Runs the scenario in the argument, as the first process of its namespaces.
set -Eeuo pipefail
export TIMEOUT_SECONDS=600 POLL_SECONDS=2

. tests/packages/common.sh
. tests/packages/build-image.sh
. tests/kubeadm/cgroups.sh
. tests/kubeadm/images.sh
. tests/kubeadm/nodes.sh
. tests/kubeadm/guide.sh
. tests/kubeadm/checks.sh

trap 'echo "failed: $BASH_COMMAND, in ${BASH_SOURCE[*]} at lines $LINENO ${BASH_LINENO[*]}" >&2' ERR
trap 'print_node_logs >"target/kubeadm/$SCENARIO-nodes.log"' EXIT
SCENARIO=$1
# shellcheck source=/dev/null
. "tests/kubeadm/scenarios/$SCENARIO.sh"
echo "==== passed in $SECONDS s"
