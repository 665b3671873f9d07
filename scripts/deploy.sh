# shellcheck shell=bash disable=SC2016,SC2029
# The variables and functions of docs/DEPLOY.md. Load them in the cluster's directory: . scripts/deploy.sh
#
# The file `machines` has a line for each member: its name, and its IPv4 address or host name.
#
#   $names, $hosts          its two columns
#   ${host_of[NAME]}        the host of one member
#   $members                the value of --initial-cluster
#   ctl ARGUMENT...         runs castctl on the first machine, as the administrator
#   in_data HOST COMMANDS   runs commands in the data directory of a machine
#   are_ours HOST...        fails if a machine has the CA of another directory
#   copy_certificates       gives each machine the files of `certs`
#   copy_settings           gives each machine `settings` and `settings-NAME`, as /etc/default/etcd

if [ -z "${BASH_VERSION:-}" ] || ! printf '%s\n' 4.4 "$BASH_VERSION" | sort -VC; then
    echo 'deploy.sh needs bash 4.4 or newer' >&2
    return 2
fi
if [ "${BASH_SOURCE[0]}" = "$0" ]; then
    echo "load this script into your shell: . $0" >&2
    exit 2
fi

# Sets the variables. After an error they are unset, so that no command reaches the machines of an earlier file.
read_machines() {
    local line name host rest problem number=0 found_names=() found_hosts=() found_members=()
    unset names hosts members host_of
    [ -f machines ] || { echo "there is no file machines here: change to the cluster's directory" >&2 && return 1; }
    while IFS= read -r line || [ "$line" ]; do
        number=$((number + 1))
        line=${line#$'\xef\xbb\xbf'}
        line=${line%$'\r'}
        read -r name host rest <<<"${line%%#*}"
        if [ -z "$name" ]; then
            continue
        elif [[ -z $host || $rest ]]; then
            problem='write a name and a host, as in: m1 10.0.0.1'
        elif [[ ! $name =~ ^[[:alnum:]][[:alnum:]._-]*$ ]]; then
            problem='a name may have only letters, digits and ._-'
        elif [[ ! $host =~ ^[[:alnum:]][[:alnum:]._-]*$ ]]; then
            problem='write an IPv4 address or a host name, without a scheme or a port'
        elif [[ " ${found_names[*]} " == *" $name "* || " ${found_hosts[*]} " == *" $host "* ]]; then
            problem='an earlier line has the same name or host'
        else
            found_names+=("$name")
            found_hosts+=("$host")
            found_members+=("$name=https://$host:2380")
            continue
        fi
        echo "machines, line $number: $problem" >&2
        return 1
    done <machines
    ((${#found_names[@]})) || { echo 'the file machines names no machine' >&2 && return 1; }

    names=${found_names[*]}
    hosts=${found_hosts[*]}
    members=$(IFS=, && echo "${found_members[*]}")
    declare -gA host_of
    for number in "${!found_names[@]}"; do host_of[${found_names[number]}]=${found_hosts[number]}; done
}

are_ours() (
    [ "${hosts:-}" ] || { echo 'no machines are known: run . scripts/deploy.sh' >&2 && exit 1; }
    [ -d certs ] || { echo "there is no certs here: change to the cluster's directory" >&2 && exit 1; }
    for host; do
        ca=$(ssh -n "root@$host" grep -s . /etc/castd/clients/ca.pem) || continue
        their_key=$(openssl x509 -noout -pubkey <<<"$ca") || exit
        if [ "$their_key" != "$(openssl x509 -noout -pubkey <certs/clients/ca.pem)" ]; then
            echo "$host has /etc/castd of another cluster: check the file machines, and run . scripts/deploy.sh" >&2
            exit 1
        fi
    done
)

ctl() {
    are_ours "${hosts%% *}" &&
        ssh -n "root@${hosts%% *}" 'export $(grep ^ETCDCTL_ /etc/default/etcd); castctl' "${@@Q}"
}

in_data() {
    are_ours "$1" &&
        ssh "root@$1" 'ETCD_DATA_DIR=/var/lib/etcd/default; eval "$(grep -s ^ETCD_DATA_DIR= /etc/default/etcd)"' \
            '&& install -d -o etcd -g etcd -m 700 "$ETCD_DATA_DIR" && cd "$ETCD_DATA_DIR" &&' "$2"
}

# Prints a file of each machine that has the file.
print_from_machines() {
    local host
    for host in "${host_of[@]}"; do ssh -n "root@$host" grep -s . "$1" || true; done
}

# The machines keep the lists of issued and revoked certificates, in case that this directory is an older copy.
copy_certificates() (
    are_ours "${host_of[@]}" || exit
    read -ra host_list <<<"$hosts"
    was_old=false
    for ca in clients peers; do
        if newer=$(print_from_machines "/etc/castd/$ca/issued" | grep -vxFf "certs/$ca/issued"); then
            echo "$newer" >>"certs/$ca/issued" && rm -f "certs/$ca"/{server,root}.pem && was_old=true
        fi
        print_from_machines "/etc/castd/$ca/revoked" >>"certs/$ca/revoked"
        if ! output=$(scripts/certificates "certs/$ca" "${host_list[@]}" 2>&1); then
            echo "$output"
            echo "For other hosts, run rm certs/*/server.pem, and repeat step 3 of 'Create the cluster'."
            exit 1
        fi
    done
    if $was_old; then
        echo 'certs was an older copy, and is now up to date: repeat this step'
        exit 1
    fi
    status=0
    for host in "${host_list[@]}"; do
        if tar -c -C certs {clients,peers}/{{ca,server,server-key}.pem,crl.der,issued,revoked} clients/root{,-key}.pem |
            ssh "root@$host" 'umask 022 && mkdir -p /etc/castd && tar -xm -C /etc/castd && chown -R etcd: /etc/castd/{clients,peers}'; then
            echo "$host has the certificates"
        else
            status=1
        fi
    done
    exit $status
)

copy_settings() (
    are_ours "${host_of[@]}" || exit
    status=0
    windows_marks=$'s/^\xef\xbb\xbf//; s/\r$//'
    utf16_files=$(grep -salP '\x00' settings settings-*) || true
    if [[ $utf16_files ]]; then
        printf '%s\n' "$utf16_files" 'save that file as UTF-8, not as UTF-16' >&2
        exit 1
    fi
    for name in $names; do
        host=${host_of[$name]}
        touch "settings-$name"
        if text=$(sed "$windows_marks; s|@NAME@|$name|g; s|@HOST@|$host|g; s|@MEMBERS@|$members|" settings "settings-$name") &&
            ssh "root@$host" 'touch /etc/default/etcd && chmod 600 /etc/default/etcd && cat >/etc/default/etcd' <<<"$text"; then
            echo "$host has the settings"
        else
            status=1
        fi
    done
    exit $status
)

read_machines
