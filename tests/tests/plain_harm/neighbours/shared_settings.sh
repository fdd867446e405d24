# The settings that the manual allows the overlay to change while it is installed.

observe() {
    sysctl -r "\.($borrowed_sysctls)$" net.ipv4.conf net.ipv6.conf 2> /dev/null
}
