# Prints the state of this host as one JSON object, and changes nothing.
config=/etc/overlay/overlay-agent.toml

# `overlay status` prints its result even if it exits with status 1, so only the output counts.
json() {
    output=$("$@" 2> /dev/null)
    printf '%s' "${output:-null}"
}
succeeds() {
    if "$@" > /dev/null 2>&1; then echo true; else echo false; fi
}
has_state() {
    [ -n "$(find /var/lib/overlay/cluster -type f)" ]
}
# The agent creates its socket when it starts.
changed_since_start() {
    [ -n "$(find "$1" -cnewer /run/overlay/agent.sock)" ]
}
ufw_is_active() {
    LC_ALL=C ufw status | grep -q '^Status: active'
}

if [ "$(id -u)" != 0 ]; then
    echo 'the role needs root: set `become: true` in the play' >&2
    exit 1
fi
routes4=$(ip -json -4 route) && routes6=$(ip -json -6 route) || exit 1
package=$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' overlay 2> /dev/null)
case $package in
installed\ *) package=${package#installed } ;;
*) package=$(rpm --query --queryformat '%{VERSION}' overlay 2> /dev/null) || package= ;;
esac
# The rule set that is loaded at boot, on Debian and on RHEL.
nftables_file=$(ls /etc/nftables.conf /etc/sysconfig/nftables.conf 2> /dev/null | tail -n 1)

cat << END
{
"package": "$package",
"is_installed": $(succeeds command -v overlay),
"has_apply": $(succeeds overlay apply --help),
"has_state": $(succeeds has_state),
"status": $(json overlay status --format json),
"nodes": $(json overlay node ls --format json),
"networks": $(json overlay network ls --format json),
"routes4": ${routes4:-[]},
"routes6": ${routes6:-[]},
"config_checksum": "$(sha256sum "$config" 2> /dev/null | cut -d ' ' -f 1)",
"config_is_managed": $(succeeds grep -q '^# Managed by the Ansible role' "$config"),
"config_is_newer": $(succeeds changed_since_start "$config"),
"agent_is_newer": $(succeeds changed_since_start /usr/bin/overlay-agent),
"ufw": $(succeeds ufw_is_active),
"firewalld": $(succeeds systemctl is-active firewalld),
"nftables_file": "$nftables_file",
"nftables": $(json nft --json list chains)
}
END
