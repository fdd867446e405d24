# The functions of all neighbours. The scripts run in dash on the host, 198.18.2.1, whose uplink is wire0.
set -eu

# A neighbour overrides the following four functions.
# Writes files, and sets up other machines. Runs once.
install() { :; }
# Creates the kernel objects. Runs at every boot.
start() { :; }
# Fails if the neighbour does not work, and prints its objects. The overlay may add lines to the output, until it is
# uninstalled.
observe() { :; }
# Repairs the damage of a release with a known fault, as its user would have to. Runs after the upgrade.
recover() { :; }

# A server on the Internet. It is an address of the router.
internet=203.0.113.99
# The sysctls of the host's interfaces that the overlay may change while it is installed.
borrowed_sysctls='forwarding|force_forwarding|accept_local|accept_ra|arp_evict_nocarrier|ndisc_evict_nocarrier'

# inside NAMESPACE COMMAND...
inside() {
    namespace=$1
    shift
    nsenter --net="/run/netns/$namespace" "$@"
}

# batch PROGRAM [NAMESPACE]: runs the commands of `ip` or `tc` that are on standard input.
batch() {
    if [ $# = 2 ]; then inside "$2" "$1" -batch -; else "$1" -batch -; fi
}

probe="python3 -IS $PWD/probe.py"

# serve NAME NAMESPACE [DNS_ADDRESS]: starts the servers of probe.py on another machine.
serve() {
    systemd-run --quiet --unit="$1" nsenter --net="/run/netns/$2" $probe serve ${3:-}
}

# write PATH TEXT
write() {
    mkdir -p "$(dirname "$1")"
    printf '%s\n' "$2" > "$1"
}

# describe_files PATH...: prints the attributes that change when a file is written or replaced.
describe_files() {
    find "$@" ! -type d -printf '%p %m %U:%G %s %T@ %l\n' | sort
}

# read_sysctls DIRECTORY...: prints `PATH:VALUE` for the settings below /proc/sys/net, faster than sysctl(8).
read_sysctls() {
    (cd /proc/sys/net && grep --recursive --no-messages '' "$@") || true
}

# retry COMMAND...: repeats a command for up to a minute, until it succeeds.
retry() {
    deadline=$(($(date +%s) + 60))
    while [ "$(date +%s)" -lt $deadline ]; do
        if "$@" > /dev/null 2>&1; then return; fi
        sleep 0.2
    done
    "$@"
}

# Fails if the agent reports a problem, other than the warnings about `vpn_container` and `similar_links`.
is_healthy() {
    status=$(overlay status --format json || true)
    echo "$status" | grep -q '"state": *"member"' &&
        ! echo "$status" | grep '"code":' | grep -vE 'endpoint_interface_changed|interface_prefix_reserved'
}

# settle IS_CURRENT: waits until a running agent of a cluster member reports that the node works. The previous release
# may have problems beside the neighbours that it harms.
settle() {
    if systemctl --quiet is-active overlay-agent && [ -e /var/lib/overlay/cluster/node.crt ]; then
        if $1; then retry is_healthy; else retry overlay endpoint ls; fi
    fi
}
