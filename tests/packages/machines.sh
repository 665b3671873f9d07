# shellcheck shell=bash disable=SC2029
# Boots 10.0.0.1 to 10.0.0.4, or db1.test to db4.test, and changes to a new directory with the package.
# The functions `ssh` and `scp` reach these machines.
: "${SCRATCH:?start the tests with tests/packages/run}"
declare -A machines
ip link add switch up type bridge
ip address add 10.0.0.254/24 dev switch
for number in 1 2 3 4; do echo "10.0.0.$number db$number.test"; done >"$SCRATCH/hosts"
mount --bind "$SCRATCH/hosts" /etc/hosts
unset {http,https}_proxy {HTTP,HTTPS}_PROXY
for number in 1 2 3 4; do
    name=m$number
    ip netns add $name
    ip link add $name up master switch type veth peer eth0 netns $name
    ip -n $name address add 10.0.0.$number/24 dev eth0
    for device in lo eth0; do ip -n $name link set $device up; done
    mkdir "$SCRATCH/$name"
    ROOT=$SCRATCH/$name/root
    SCRATCH=$SCRATCH/$name copy_machine
    rm -rf "$ROOT"/{etc/apt/sources.list*,var/lib/man-db/auto-update}
    # Debian gives a machine's own name a loopback address.
    sed "s/^10.0.0.$number /127.0.1.1 /" /etc/hosts >>"$ROOT/etc/hosts"
    boot --machine $name --network-namespace-path /run/netns/$name
    machines[10.0.0.$number]=$MACHINE
    machines[db$number.test]=$MACHINE
done
trap 'ssh 10.0.0.1 journalctl --no-pager --lines 12 --unit castd' EXIT

ssh() {
    [ "$1" != -n ] || shift
    MACHINE=${machines[${1#root@}]} inside bash -c "${*:2}"
}

# scp FILE HOST:FILE, or scp HOST:FILE FILE
scp() {
    if [[ $2 == *:* ]]; then
        ssh "${2%:*}" dd status=none of="${2#*:}" <"$1"
    else
        ssh "${1%:*}" cat "${1#*:}" >"$2"
    fi
}

castctl() { "$PROGRAMS/castctl" --command-timeout 30s "$@"; }

# as CERTIFICATE ARGUMENT...
as() { castctl --endpoints "https://${host_of[m1]:?}:2379" --cacert certs/clients/ca.pem --cert "$1.pem" --key "$1-key.pem" "${@:2}"; }

# connects CERTIFICATE HOST
connects() { curl -fsS --cacert certs/clients/ca.pem --cert "$1.pem" --key "$1-key.pem" "https://$2:2379/version"; }

# guide HEADING STEP...: runs steps of docs/DEPLOY.md in this shell, and checks their output.
guide() {
    local step commands status
    for step in "${@:2}"; do
        commands=$(manual_block sh DEPLOY "$1" "$step") status=0
        eval "${commands:?}" &>"$SCRATCH/output" || status=$?
        cat "$SCRATCH/output"
        ((status == 0)) && has_output DEPLOY "$1" "$step" || return
    done
}

mkdir "$SCRATCH/admin"
ln -s "$PWD/docs" "$SCRATCH/admin"
ln -s "$WORK"/packages/castd_*.deb "$SCRATCH/admin/castd.deb"
cd "$SCRATCH/admin" || exit
