# shellcheck shell=bash
# Runs the commands of docs/KUBERNETES.md.

# in_shell NODE COMMANDS: runs commands in the shell that the page prepares. NEW_TAG replaces the page's tag.
in_shell() {
    on "$1" bash -ec "$(manual_block sh KUBERNETES 'Prepare the shell'); ${NEW_TAG:+TAG=$NEW_TAG;} $2"
}

# guide NODE HEADING [STEP]: runs the commands, checks their output, and keeps it in $SCRATCH/output.
guide() {
    local commands
    echo "==== $SECONDS s, node$1: ${*:2}"
    commands=$(manual_block sh KUBERNETES "${@:2}")
    [ -n "$commands" ] || { echo 'the page has no such commands' && return 1; }
    in_shell "$1" "$commands" 2>&1 | tee "$SCRATCH/output" || return
    echo
    has_output KUBERNETES "${@:2}"
}

join_node() {
    guide 1 'Join a node' 1
    in_shell "$1" "$(grep '^kubeadm join' "$SCRATCH/output")"
}
