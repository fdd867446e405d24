# Prints the state of a host that a playbook run could change. A file's change time also reveals a
# rewrite with the same contents.
find /etc /usr /opt /var/cache -xdev -name __pycache__ -prune -o ! -type d -printf '%p %C@\n'
nft --stateless list table inet filter
if systemctl is-active firewalld; then
    firewall-cmd --zone=public --list-ports
    firewall-cmd --zone=public --list-protocols
    firewall-cmd --zone=trusted --list-interfaces
fi
ls /run/netns
if command -v overlay; then
    systemctl show --property=InvocationID overlay-agent
fi
