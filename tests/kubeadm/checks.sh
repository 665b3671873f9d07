# shellcheck shell=bash
# What the scenarios assert about nodes and their data.

# has_pod NODE POD IMAGE: the static pod is ready with this image.
has_pod() {
    [ "$(kubectl_on "$1" -n kube-system get pod "$2-node$1" \
        -o jsonpath='{.spec.containers[0].image} {.status.containerStatuses[0].ready}')" = "$3 true" ]
}

member_pid() { on "$1" pgrep -x etcd; }

# expect_castd NODE [TAG]
expect_castd() {
    eventually has_pod "$1" etcd "registry.example.com/castd/etcd:${2:-3.7.1-0}"
    eventually guide "$1" 'Check a node'
}

expect_etcd() {
    eventually has_pod "$1" etcd localhost/k8s/etcd:3.6.5-0
    eventually kubectl_on "$1" get --raw /readyz >/dev/null
    on "$1" cat "/proc/$(member_pid "$1")/exe" | cmp - "$ETCD"
}

expect_voters() { [ "$(in_shell 1 'castctl member list' | grep -c ', started, .*, false$')" = "$1" ]; }

OBJECT_FORMAT='{.metadata.name} {.metadata.uid} {.data.value}{"\n"}'

# add_object NODE NAME: creates a Secret, which expect_objects demands from now on.
add_object() {
    kubectl_on "$1" create secret generic "$2" --from-literal "value=$RANDOM" \
        -o jsonpath="$OBJECT_FORMAT" >>"$SCRATCH/objects"
}

# expect_objects NODE...: these API servers have exactly the added Secrets.
expect_objects() {
    local node
    for node; do
        kubectl_on "$node" get secrets -o jsonpath="{range .items[*]}$OBJECT_FORMAT{end}" | sort | diff - <(sort "$SCRATCH/objects")
    done
}

certificate_serials() {
    local name
    for name in server peer healthcheck-client; do
        on "$1" openssl x509 -noout -serial -in /etc/kubernetes/pki/etcd/$name.crt
    done
}

# served_serial NODE PORT
served_serial() {
    in_shell "$1" "openssl s_client -connect 10.0.0.$1:$2 -cert \$pki/peer.crt -key \$pki/peer.key </dev/null 2>/dev/null |
        openssl x509 -noout -serial"
}

# guide_renews NODE HEADING STEP: the step replaces all three certificates, and the member presents the new ones.
guide_renews() {
    local before after
    before=$(certificate_serials "$1")
    guide "$@"
    after=$(certificate_serials "$1")
    fails grep -xF "$before" <<<"$after"
    [ "$(served_serial "$1" 2379 && served_serial "$1" 2380)" = "$(head -2 <<<"$after")" ]
}
