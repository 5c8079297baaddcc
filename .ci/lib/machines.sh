# shellcheck shell=bash
# Simulates the machines of docs/getting-started/three-machines.md. .ci/pages sources this file inside the page's namespaces.
#
# Each machine has its own network, /etc/gogate, /etc/keepalived, /run, /var/lib and /root. `ssh` and `scp` enter its namespaces, and
# `systemctl` starts keepalived, or the node with the command of the systemd unit. The real package and unit are tested by .ci/packages.

declare -A machine_pids

create_machines() {
    local host pid
    mkdir -p /etc/gogate
    ip link add name lan type bridge
    ip address add 10.0.1.100/24 dev lan
    ip link set lan up
    for host in 1 2 3; do
        read -r pid < <(unshare --net --mount sh -c 'echo $$; exec sleep infinity')
        machine_pids[root@10.0.1.$host]=$pid
        ip link add name "port$host" type veth peer name eth0 netns "$pid"
        ip link set "port$host" master lan up
        # shellcheck disable=SC2029 # The variables are local.
        ssh "root@10.0.1.$host" "
            ip link set lo up; ip link set eth0 up; ip address add 10.0.1.$host/24 dev eth0
            mount -t tmpfs tmpfs /etc/gogate; mount -t tmpfs tmpfs /var/lib
            mount -t tmpfs tmpfs /etc/keepalived; mount -t tmpfs tmpfs /run
            touch /var/lib/binary; mount --bind '$(command -v gogate)' /var/lib/binary
            mount -t tmpfs tmpfs /root"
    done
}

ssh() { # ssh root@ADDRESS COMMAND
    # shellcheck disable=SC2016 # The remote shell expands the argument.
    local stubs='
        apt() { test -e "$3" || PATH=$PATH:/usr/sbin hash "${@:3}"; }
        chown() { :; }
        systemctl() {
            case "$1 ${*: -1}" in
            "restart keepalived") /usr/sbin/keepalived --dont-fork --log-console --no-syslog --vrrp & ;;
            "kill gogate") kill -KILL "$(cat /run/gogate.pid)" ;;
            "stop gogate") ;;
            *) /var/lib/binary serve --config /etc/gogate/node.yaml & echo $! >/run/gogate.pid ;;
            esac
        }'
    nsenter --target "${machine_pids[$1]}" --net --mount bash -ec "$stubs; $2"
}

scp() { # scp FILE... root@ADDRESS:DIRECTORY
    local destination=${*: -1} file
    for file in "${@:1:$#-1}"; do
        # shellcheck disable=SC2029 # The variables are local.
        ssh "${destination%%:*}" "umask 077; cat >${destination#*:}${file##*/}" <"$file"
    done
}
