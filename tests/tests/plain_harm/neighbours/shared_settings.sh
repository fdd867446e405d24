# The settings that the manual allows the overlay to change while it is installed.

observe() {
    sysctl -a -r "^net\.ipv[46]\.conf\..*\.($borrowed_sysctls)$" 2> /dev/null
}
