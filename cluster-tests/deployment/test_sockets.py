"""Who gets in through packmaster.socket: on a new host, and after an upgrade from a unit that has all addresses.

The Debian package, the RPM and the tarball each have a host. The commands are those of deploy/guides/debian.md.
Needs debootstrap, systemd-container, iproute2, dpkg-dev and rpm.
"""
import re
from dataclasses import dataclass

import guide
from access import network_of, problems, reads
from common import Scene, need, step, wait_for
from hosts import PACKAGES, Host
from test_systems import Site, packages, root, site_for

UNITS = '/etc/systemd/system'
DROP_INS = f'{UNITS}/packmaster.socket.d'
KEPT = f'{DROP_INS}/00-all-addresses.conf'
LOOPBACK, EVERYWHERE = '127.0.0.1:2972', '[::]:2972'
INSTALL_DEB = 'dpkg --install packmaster_*.deb'
ENABLE = 'systemctl enable packmaster.socket'
OLD_ADDRESS = "sed -i 's/^ListenStream=.*/ListenStream=2972/'"


@dataclass
class Way:
    """The commands of one way to install."""
    host: Host
    prefix: str
    install: str
    upgrade: str
    purge: str = ''

    def run(self, lines: str) -> str:
        return root(self.host, f'cd /home/ann\n{lines}')

    def put_old_unit(self) -> None:
        self.run(f'{OLD_ADDRESS} {self.prefix}/lib/systemd/system/packmaster.socket; systemctl daemon-reload')


def commands(heading: str) -> list[str]:
    return guide.commands('debian.md', heading)


def check_who_gets_in(site: Site, host: Host, *, other_host: bool, is_reported: bool = False) -> None:
    wait_for('the node', lambda: root(host, 'packmaster ctl probe ready'))
    assert reads(network_of(host.init()), LOOPBACK), 'the port has no password, so each local user is a client'
    assert reads(network_of(site.app.init()), f'{host.address}:2972') == other_host
    wait_for('the status', lambda: ('client_port_open' in problems(site.status(host))) == is_reported)


def upgrade_keeps_clients(site: Site, way: Way) -> None:
    host = way.host
    allow, addresses, restart = commands('Open the socket to other hosts')
    step(f'{way.install.splitlines()[0]}: a new host is closed, and stays so')
    way.run(f'{way.install}\npackmaster serve --file /root/shop.durus --service')
    way.run(commands('Socket activation')[0])
    check_who_gets_in(site, host, other_host=False)
    way.run(way.upgrade + restart)
    check_who_gets_in(site, host, other_host=False)

    step('  an open socket stays open, and the status says so')
    way.put_old_unit()
    way.run(restart)
    assert KEPT in way.run(way.upgrade)
    for lines in 'true', restart, way.upgrade + restart:
        way.run(lines)
        check_who_gets_in(site, host, other_host=True, is_reported=True)

    step('  once it is closed, no upgrade opens it')
    for lines in commands('Close the socket')[0], way.upgrade + restart:
        way.run(lines)
        check_who_gets_in(site, host, other_host=False)

    step('  it is opened for one host')
    with open(host.path('/var/lib/packmaster/packmaster.toml'), 'a') as configuration:
        configuration.write('\n' + allow.replace('10.0.8.0/24', site.app.address))
    host.path(f'{DROP_INS}/override.conf').write_text(addresses)
    way.run(f'systemctl daemon-reload\n{restart}')
    check_who_gets_in(site, host, other_host=True)
    assert not reads(site.lan.within(), f'{host.address}:2972')

    if way.purge:
        way.run(f'rm {DROP_INS}/override.conf')
        way.put_old_unit()
        way.run(f'{way.upgrade}test -e {KEPT}\n{way.purge}\ntest ! -e {DROP_INS}')


def addresses(way: Way) -> list[str]:
    way.run('systemctl daemon-reload')
    return sorted(re.findall(r'(\S+) \(Stream\)', way.run('systemctl show --value -p Listen packmaster.socket')))


def drop_in(name: str, *lines: str) -> str:
    quoted = ' '.join(f"'{line}'" for line in lines)
    return f"{ENABLE}; mkdir -p {DROP_INS}; printf '%s\\n' [Socket] {quoted} >{DROP_INS}/{name}.conf"


def administrator_keeps_the_last_word(way: Way) -> None:
    """Each row is a host's state before the upgrade, and the addresses of the socket after it."""
    own_unit = f"sed 's/=2972/=3000/' /usr/lib/systemd/system/packmaster.socket >{UNITS}/packmaster.socket"
    without_systemd = f"unshare --mount sh -c 'mount -t tmpfs tmpfs /run && {INSTALL_DEB}'"
    interrupted = f'/var/lib/dpkg/info/packmaster.preinst upgrade 0.9.0-1; mv {KEPT} {KEPT}.new'
    removed = f"""dpkg-deb --raw-extract packmaster_*.deb old && rm old/DEBIAN/preinst
        sed -i 's/^Version: .*/Version: 0.9.0-1/' old/DEBIAN/control
        {OLD_ADDRESS} old/usr/lib/systemd/system/packmaster.socket
        dpkg-deb -Znone --build old old.deb && dpkg --install old.deb && {ENABLE} && dpkg --remove packmaster"""
    way.run(way.install)
    for title, before, upgrade, wanted in [
        ('not in use', 'true', INSTALL_DEB, [LOOPBACK]),
        ('only enabled', ENABLE, INSTALL_DEB, [EVERYWHERE]),
        ('only active', 'systemctl start packmaster.socket', INSTALL_DEB, [EVERYWHERE]),
        ('enabled, without systemd', ENABLE, without_systemd, [EVERYWHERE]),
        ('not in use, without systemd', 'true', without_systemd, [LOOPBACK]),
        ('an own unit', f'{own_unit}; {ENABLE}', INSTALL_DEB, ['[::]:3000']),
        ('own addresses', drop_in('0', 'ListenStream = ', 'ListenStream=3000'), INSTALL_DEB, ['[::]:3000']),
        ('another setting', drop_in('override', 'Backlog=9', '#ListenStream='), INSTALL_DEB, [EVERYWHERE]),
        ('an added address', drop_in('override', 'ListenStream=/run/a'), INSTALL_DEB, ['/run/a', EVERYWHERE]),
        ('one that is read first', drop_in('00-a', 'ListenStream=/run/a'), INSTALL_DEB, ['/run/a', EVERYWHERE]),
        ('an interrupted upgrade', f'{ENABLE}; {interrupted}', INSTALL_DEB, [EVERYWHERE]),
        ('removed, but not purged', removed, INSTALL_DEB, [EVERYWHERE]),
        ('this release removed', f'{ENABLE}; dpkg --remove packmaster', INSTALL_DEB, [LOOPBACK]),
    ]:
        step(f'  {title}')
        way.put_old_unit()
        way.run(f'{before}\n{upgrade}')
        assert (found := addresses(way)) == wanted, found
        assert way.host.path(KEPT).exists() == (EVERYWHERE in wanted)
        way.run(f'systemctl disable --now packmaster.socket; rm -rf {DROP_INS} {UNITS}/packmaster.socket')


def main() -> None:
    need('debootstrap', 'systemd-nspawn', 'ip', 'dpkg-shlibdeps', 'rpmbuild')
    with Scene('packages') as scene, site_for('boot', packages(scene), packages=f'{PACKAGES},rpm') as site:
        # Debian's rpm does not know what dpkg has installed.
        rpm = 'rpm --nodeps packmaster-*.rpm'
        for way in [
            Way(site.db1, '/usr', INSTALL_DEB, f'{INSTALL_DEB}\n', 'dpkg --purge packmaster'),
            Way(site.db2, '/usr', f'{rpm} --install', f'{rpm} --reinstall\n', 'rpm --erase packmaster'),
            Way(site.db3, '/usr/local', *commands('The tarball')),
        ]:
            upgrade_keeps_clients(site, way)
        step('what the administrator has set up')
        administrator_keeps_the_last_word(Way(site.app, '/usr', INSTALL_DEB, INSTALL_DEB))


main()
