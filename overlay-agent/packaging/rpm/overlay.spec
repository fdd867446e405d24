# `cargo xtask dist` defines overlay_version, overlay_files (the files to install) and overlay_scripts.
# The scriptlets run the Debian maintainer scripts. Their $1 is the number of versions that stay installed.

# Package the files unchanged. The distribution's hooks would strip, compress and compile them.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

# These settings make the package reproducible.
%global _buildhost overlay.invalid
%global source_date_epoch_from_changelog 0
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

%global units overlay-agent.service overlay-docker.socket overlay-routes.service
# `overlay uninstall` keeps the files in this list.
%global file_list /usr/lib/overlay/rpm.list

Name: overlay
Version: %{overlay_version}
Release: 1
Summary: Encrypted overlay network for containers
License: MIT OR Apache-2.0
Requires(post): /usr/sbin/groupadd
Requires(postun): /usr/bin/find

%description
Connects containers on different hosts to a shared layer-2 network. An eBPF
data plane forwards the traffic, and kernel IPsec encrypts it between hosts.

%install
cp -a '%{overlay_files}/.' '%{buildroot}'
cd '%{buildroot}'
# The distribution's presets disable unknown units. An administrator's preset overrides this file if it sorts earlier.
printf 'enable %%s\n' %{units} | install -D -m 644 /dev/stdin usr/lib/systemd/system-preset/85-overlay.preset
# Only Debian's zsh searches vendor-completions.
mv usr/share/zsh/vendor-completions usr/share/zsh/site-functions
paths=$(find . ! -type d -printf '/%%P\n' | LC_ALL=C sort)
echo "$paths" | install -D -m 644 /dev/stdin .%{file_list}
{
    find . -type d -path '*/overlay*' -printf '%%%%dir /%%P\n'
    # As with dpkg, an upgrade does not restore a configuration file that the administrator has deleted.
    echo "$paths" | sed 's|^/etc/|%%config(missingok,noreplace) &|'
} > "$OLDPWD/files"

%files -f files
%{file_list}

%post
if [ "$1" = 1 ]; then
    systemctl --quiet --no-reload preset %{units} || true
fi
set -- configure
%include %{overlay_scripts}/postinst

%preun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{overlay_scripts}/prerm
systemctl --quiet --no-reload disable %{units} || true

%postun
[ "$1" = 0 ] || exit 0
# rpm renames an edited configuration. The node needs it when the package is installed again.
config=/etc/overlay/overlay-agent.toml
if [ -e $config.rpmsave ]; then
    mv $config.rpmsave $config
fi
set -- remove
%include %{overlay_scripts}/postrm
