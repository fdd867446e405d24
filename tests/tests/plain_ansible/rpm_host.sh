# Makes a Debian machine resemble a host that uses RPMs.
set -e
rm /usr/bin/deb-systemd-helper /usr/bin/deb-systemd-invoke
mv /etc/nftables.conf /tmp
install -D /tmp/nftables.conf /etc/sysconfig/nftables.conf
echo 'disable *' > /usr/lib/systemd/system-preset/99-default-disable.preset

# The RPM database does not list Debian's files, so an empty package provides the dependencies.
cd /tmp
{
    printf '%s\n' 'Name: base' 'Version: 1' 'Release: 1' 'Summary: base' 'License: MIT'
    rpm --query --requires --package /mnt/*.rpm | grep -v '^config(\|^rpmlib(' | sed 's/^/Provides: /'
    printf '%s\n' %description %files
} > base.spec
rpmbuild -bb --quiet --define '_rpmdir /tmp' --define '_rpmfilename base.rpm' base.spec
rpm --install base.rpm
