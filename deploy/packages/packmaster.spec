# The script `rpm` beside this file builds the package from finished files, on any distribution. So this file uses none
# of Red Hat's macros.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
# The oldest rpm that this package is for, 4.14, knows these formats. FIPS mode refuses MD5.
%global _binary_payload w9.gzdio
%global _binary_filedigest_algorithm 8

Name:           packmaster
Version:        %{program_version}
Release:        1
Summary:        Highly available storage server for Durus
License:        MIT
Group:          Applications/Databases
Requires:       systemd >= 239
Requires(post): systemd >= 239
Suggests:       logrotate

%description
Durus is an object database for Python. packmaster replaces its storage server
by a cluster, usually of three nodes, that elects a new master when one fails
and loses no acknowledged commit. Clients stay as they are.

This package has the node, the proxy for the hosts of applications, and the
tools for administrators. It starts nothing by itself.

%prep

%build

%install
cp -a "%{files_directory}/." "%{buildroot}"

%pre -f %{before_upgrade}

%post
# Enables, starts and restarts nothing: several hosts may get an upgrade in the same minute, while a cluster must be
# restarted one node at a time.
systemd-sysusers packmaster.conf
systemd-tmpfiles --create packmaster.conf
if [ "$1" = 1 ]; then
    echo "packmaster: nothing was started. The next steps are in /usr/share/doc/packmaster/guides/install.md"
fi
if [ -e /usr/local/bin/packmaster ]; then
    echo "packmaster: warning: /usr/local/bin/packmaster takes precedence over this package, also after a restart."
    echo "  To change to the package, see 'The tarball' in /usr/share/doc/packmaster/guides/debian.md"
fi
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload || :
for unit in $(systemctl list-units --state=running --plain --no-legend 'packmaster*.service' | cut -d ' ' -f 1); do
    case $(systemctl show --value --property=ExecStart "$unit") in
    *"=/usr/bin/packmaster node "*)
        echo "packmaster: the node still runs the previous program. On one host at a time, and only when"
        echo "  'sudo packmaster ctl upgrade check' names this node:"
        echo "    sudo systemctl restart $(basename "$unit" .service)"
        echo "  See /usr/share/doc/packmaster/guides/operate.md"
        ;;
    *"=/usr/bin/packmaster proxy "*)
        echo "packmaster: the proxy still runs the previous program. After the nodes: sudo packmaster proxy reload"
        ;;
    esac
done

%preun
# The sockets too, or the next client would start the service again. The data, the keys and the users stay.
[ "$1" = 0 ] || exit 0
set -- packmaster-backup.timer packmaster-backup.service \
    packmaster-proxy.socket packmaster-proxy.service packmaster.socket packmaster.service
[ ! -d /run/systemd/system ] || systemctl stop "$@" || :
systemctl --quiet --no-reload disable "$@" || :

%postun
[ "$1" = 0 ] || exit 0
# What before-upgrade has made. It would open the socket of a later installation.
rm -f /etc/systemd/system/packmaster.socket.d/00-all-addresses.conf \
    /etc/systemd/system/packmaster.socket.d/00-all-addresses.conf.new
rmdir /etc/systemd/system/packmaster.socket.d 2>/dev/null || :
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :

%files
%dir /etc/packmaster
%config(noreplace) /etc/logrotate.d/packmaster
/usr/bin/packmaster
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/packmaster.conf
/usr/lib/tmpfiles.d/packmaster.conf
/usr/share/bash-completion/completions/packmaster
/usr/share/fish/vendor_completions.d/packmaster.fish
/usr/share/zsh/site-functions/_packmaster
%doc /usr/share/man/man1/*
%dir /usr/share/doc/packmaster
%license /usr/share/doc/packmaster/LICENSE
%license /usr/share/doc/packmaster/libraries.gz
%doc /usr/share/doc/packmaster/changelog.gz
%doc /usr/share/doc/packmaster/examples
%doc /usr/share/doc/packmaster/guides

%changelog
* %{day} The packmaster authors <packmaster@example.org> - %{program_version}-1
- See changelog.gz.
