# shellcheck shell=bash
# The control groups of the nodes. kubelet sees no others.

# Prints the parent directory for new groups in each hierarchy. In version 1 this is the caller's group, so that its limits
# still apply. In version 2 it is the root, because a group with processes cannot pass controllers to its children.
cgroup_parents() {
    local controllers path
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        echo /sys/fs/cgroup
        return
    fi
    while IFS=: read -r _ controllers path; do
        if [ -n "$controllers" ]; then echo "/sys/fs/cgroup/${controllers#name=}$path"; fi
    done </proc/self/cgroup
}

# enter_cgroups NAME: moves the calling shell into new groups.
enter_cgroups() {
    local parent file
    for parent in $(cgroup_parents); do
        mkdir "$parent/$1"
        for file in cpuset.{cpus,mems}; do
            if [ -e "$parent/$file" ]; then cat "$parent/$file" >"$parent/$1/$file"; fi
        done
        echo 0 >"$parent/$1/cgroup.procs"
    done
}

# mount_cgroups DIRECTORY: mounts the groups of the caller's cgroup namespace.
mount_cgroups() {
    local controllers
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        mount -t cgroup2 cgroup2 "$1"
        mkdir "$1/init"
        echo 0 >"$1/init/cgroup.procs"
        sed -E 's/\w+/+&/g' "$1/cgroup.controllers" >"$1/cgroup.subtree_control"
        return
    fi
    mount -t tmpfs tmpfs "$1"
    while IFS=: read -r _ controllers _; do
        if [ -n "$controllers" ]; then mount --mkdir -t cgroup -o "$controllers" cgroup "$1/${controllers#name=}"; fi
    done </proc/self/cgroup
}

# remove_cgroups PREFIX: a group is busy until its killed processes have ended.
remove_cgroups() {
    local parent deadline=$((SECONDS + 60))
    for parent in $(cgroup_parents); do
        until find "$parent" -depth -type d -path "*/$1-*" -delete 2>/dev/null; do
            ((SECONDS < deadline)) || { echo "cannot remove $parent/$1-*" >&2 && return 1; }
            sleep 0.2
        done
    done
}
