# shellcheck shell=bash
# The beginning of each test, in its own namespaces.

: "${WORK:?start the tests with tests/packages/run}"
ip link set lo up
SCRATCH=$WORK/scratch ROOT=$WORK/scratch/root
mkdir -p "$SCRATCH"
mount -t tmpfs tmpfs "$SCRATCH"
# Hides the machine's systemd, and takes the state of containers.
mount -t tmpfs tmpfs /run

# The test's own control groups, which tests/packages/run removes.
GROUP=$(basename "$WORK")

fails() { ! "$@"; }

# Repeats a command until it succeeds.
eventually() {
    local deadline=$((SECONDS + ${TIMEOUT_SECONDS:-120}))
    until "$@"; do
        ((SECONDS < deadline)) || return 1
        sleep "${POLL_SECONDS:-0.2}"
    done
}

# Mounts a copy of this machine at $ROOT, without its services and its etcd data. Changes stay in memory.
copy_machine() {
    mkdir "$SCRATCH"/{upper,overlay} "$ROOT"
    mount -t overlay overlay -o "lowerdir=/,upperdir=$SCRATCH/upper,workdir=$SCRATCH/overlay" "$ROOT"
    rm -rf "$ROOT"/{etc/{systemd/system/*,rc?.d/*,fstab,hosts,hostname},var/lib/etcd/*,usr/sbin/policy-rc.d}
    systemd-id128 new >"$ROOT/etc/machine-id"
    echo '127.0.0.1 localhost' >"$ROOT/etc/hosts"
}

# Starts systemd in $ROOT, in the test's network. The arguments are further options of systemd-nspawn.
boot() {
    (
        for hierarchy in /sys/fs/cgroup{,/systemd,/unified}; do
            [ -e "$hierarchy/cgroup.procs" ] || continue
            mkdir -p "$hierarchy/$GROUP/$BASHPID"
            echo 0 >"$hierarchy/$GROUP/$BASHPID/cgroup.procs"
        done
        exec systemd-nspawn --quiet --boot --directory "$ROOT" --machine host --register=no --keep-unit \
            --link-journal=no --resolv-conf=off --timezone=off --console=passive "$@"
    ) &
    MACHINE=$!
    eventually inside systemctl is-active --quiet multi-user.target
}

shut_down() {
    kill "$MACHINE"
    wait "$MACHINE"
}

# Runs a command on the machine that has booted, in /srv.
inside() {
    timeout 300 nsenter --target "$(pgrep -P "$MACHINE" -x systemd)" --mount --uts --ipc --net --pid --root --wd \
        env -i --chdir /srv PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

# manual_block LANGUAGE PAGE HEADING [STEP]: prints the first code block below a heading of the manual, or in a numbered step there.
# The sed script in EDIT adapts it.
manual_block() {
    awk -v language="$1" -v heading="$3" -v wanted="${4:-}" '
        /^ *```/ {
            if (taking) exit
            in_block = !in_block
            margin = index($0, "`")
            taking = found && $1 == "```" language && (wanted == "" || wanted == step)
            next
        }
        taking { print substr($0, margin) }
        !in_block && /^#+ / { found = $0 ~ "^#+ " heading "$"; step = 0 }
        !in_block && /^[0-9]+\. / { step = $1 + 0 }' "docs/$2.md" | sed -E "${EDIT:-}"
}

# has_output PAGE HEADING [STEP]: each line of output that the page shows is in $SCRATCH/output. There, `...` stands for any text.
has_output() {
    local line pattern
    while read -r line; do
        pattern=$(sed -E 's/\.\.\./\\E.*\\Q/g; s/ +/\\E +\\Q/g' <<<"$line")
        grep -qP "^ *\\Q$pattern\\E *$" "$SCRATCH/output" || { echo "the output lacks: $line" && return 1; }
    done < <(manual_block text "$@")
}

# manual PAGE HEADING [STEP]: runs these commands of the manual on the machine that has booted.
manual() {
    local commands
    commands=$(manual_block sh "$@")
    [ -n "$commands" ]
    inside bash -ec "sudo() { \"\$@\"; }; $commands" 2>&1 | tee "$SCRATCH/output"
    # tests/go/manual compares the output of the other pages, which needs three members.
    [ "$1" != INSTALL ] || has_output "$@"
}
