# shellcheck shell=bash disable=SC2029
# Boots 10.0.0.1 to 10.0.0.4, and changes to a directory that stands for a checkout with a built package.
# The functions `ssh` and `scp` reach these machines.
: "${SCRATCH:?start the tests with tests/packages/run}"
declare -A machines
ip link add switch up type bridge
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
    boot --machine $name --network-namespace-path /run/netns/$name
    machines[10.0.0.$number]=$MACHINE
done

ssh() {
    [ "$1" != -n ] || shift
    MACHINE=${machines[${1#root@}]} inside bash -c "${*:2}"
}

# scp FILE HOST:FILE, or scp HOST:FILE DIRECTORY
scp() {
    if [[ $2 == *:* ]]; then
        ssh "${2%:*}" dd status=none of="${2#*:}" <"$1"
    else
        ssh "${1%:*}" cat "${1#*:}" >"$2/${1#*:}"
    fi
}

mkdir -p "$SCRATCH/checkout/target"
ln -s "$PWD"/{docs,scripts} "$SCRATCH/checkout"
ln -s "$WORK/packages" "$SCRATCH/checkout/target"
cd "$SCRATCH/checkout" || exit
