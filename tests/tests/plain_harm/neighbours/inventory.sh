# Lists every object of the kinds that the overlay reads or writes, without counters, indices and timers.

# The objects that the previous release is known to delete have neighbours of their own.
observe() {
    list | grep -vE 'ovlearn0|proto ra|^198.18.2.254 .*PERMANENT'
}

list() {
    ip -oneline -batch - <<END | sed -E 's/^[0-9]+: //; s/@if[0-9]+//; s/ link-netns(id)? [^ ]+//'
link show
address show scope global
route show table all
rule show
xfrm policy list
xfrm state list nokeys
END
    ip -6 rule
    # The kernel lists neighbours in the order of a hash table, which changes when the table grows.
    { ip neighbour | grep -E 'PERMANENT|managed'; ip neighbour show proxy; } | sort
    nft --stateless list ruleset 2> /dev/null
    read_sysctls ipv4 ipv6 core bridge | grep -vE "/($borrowed_sysctls):"
    describe_files /etc /opt /run/docker /usr/lib/cni /usr/lib/netavark /usr/lib/sysctl.d /usr/lib/systemd/network
}
