# The settings that the manual allows the overlay to change while it is installed.

observe() {
    read_sysctls ipv4/conf ipv6/conf | grep -E "/($borrowed_sysctls):"
}
