# shellcheck shell=bash
# The beginning of each test, in its own namespaces.

: "${WORK:?start the tests with tests/packages/run}"
ip link set lo up
SCRATCH=$WORK/scratch ROOT=$WORK/scratch/root
mkdir -p "$SCRATCH"
mount -t tmpfs tmpfs "$SCRATCH"

# Mounts a copy of a root directory at $ROOT. Changes stay in memory.
mount_copy() {
    mkdir "$SCRATCH"/{upper,overlay} "$ROOT"
    mount -t overlay overlay -o "lowerdir=$1,upperdir=$SCRATCH/upper,workdir=$SCRATCH/overlay" "$ROOT"
    mkdir -p "$ROOT"/{dev,proc,run}
    mount -t proc proc "$ROOT/proc"
    # Hides the machine's systemd.
    mount -t tmpfs tmpfs "$ROOT/run"
    mount -t tmpfs tmpfs "$ROOT/dev"
    cp -a /dev/{null,urandom} "$ROOT/dev"
}

# Replaces the shell by a command in $ROOT, as the user in $AS, without the test's variables.
enter() {
    exec env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
        chroot --userspec="${AS:-root}" "$ROOT" "$@"
}

inside() (enter "$@")

fails() { ! "$@"; }

# Repeats a command until it succeeds, as long as the member that was started last runs.
eventually() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < deadline)) && kill -0 $! || return 1
        sleep 0.1
    done
}

# Starts the command of a unit in $ROOT in the background, with its user and variables.
start_unit() {
    local script
    inside systemd-analyze verify --man=no "$1"
    script=$(sed -n -e "s/%H/host/; s/%p/$(basename "$1" .service)/" -e 's/^Environment=//p' \
        -e 's/^EnvironmentFile=-\(.*\)/[ ! -e \1 ] || . \1/p' -e 's/^ExecStart=/exec /p' "$ROOT/$1")
    AS=$(sed -n 's/^User=//p' "$ROOT/$1") enter sh -ac "$script" &
}

# Stops the member that was started last.
stop() {
    kill $!
    wait $! || (($? == 128 + 15))
}
