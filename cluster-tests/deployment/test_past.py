"""The guides' commands on hosts that have had a trial node: installation, a lost disk, an upgrade and the way back.

Needs debootstrap, systemd-container, iproute2 and dpkg-dev.
"""
import os
import re

from common import BINARY, DEPLOY, Scene, need, run, step, wait_for
from previous import previous_release
from test_systems import APT, block, fails, root, site_for, succeeds, thirteen_commands

OPERATE = DEPLOY / 'guides/operate.md'


def package(program, directory):
    directory.mkdir()
    run(DEPLOY / 'debian/build', '--binary', program, '--output', directory,
        env=os.environ | {'DPKG_DEB_COMPRESSOR_TYPE': 'none'})
    return next(directory.glob('*.deb'))


def join_command(site, options):
    return 'sudo ' + re.search(r'packmaster join pm1_\w+', succeeds(site.db1, f'sudo packmaster invite {options}'))[0]


def install_after_trials(site):
    for host in site.nodes:
        succeeds(host, f'{APT} && sudo packmaster serve --file /opt/trial.durus --service')
        succeeds(host, 'sudo packmaster service --remove')
    site.run_commands((command if command == APT else f'cd /tmp; {command}', name) for command, name in thirteen_commands())
    site.wait_healthy()
    directories = [node['data_dir'] for node in site.status(site.db1)['nodes']]
    assert directories == [f'/var/lib/packmaster-shop-n{number}' for number in (1, 2, 3)], directories
    succeeds(site.db2, join_command(site, '--proxy') + ' --service --port 2990')
    root(site.db2, 'systemctl start packmaster-backup && ls /var/backups/packmaster/backup-*')


def root_is_kept_out(site):
    for unit in 'packmaster', 'packmaster-proxy':
        line = root(site.db2, f'systemctl cat {unit}').split('\nExecStart=')[-1].splitlines()[0]
        assert f'runuser -u {unit} ' in fails(site.db2, f'sudo {line}')
    assert root(site.db2, 'find /var/lib/packmaster* -user root') == ''


def only_a_change_restarts(site):
    host = site.db3
    succeeds(host, 'sudo systemctl restart packmaster')
    assert 'nothing has changed' in succeeds(host, 'sudo packmaster service')
    config = '/var/lib/packmaster-shop-n3/packmaster.toml'
    root(host, f"sed -i '1i keep_generations = 5' {config}; systemctl restart packmaster; sed -i /^keep_gen/d {config}")
    assert 'was restarted' in succeeds(host, 'sudo packmaster service')
    site.wait_healthy()


def lost_disk(site):
    host = site.db3
    root(host, 'systemctl stop packmaster && rm -r /var/lib/packmaster-shop-n3')
    wait_for('the advice', lambda: 'systemctl start packmaster-shop-n3.service' in ''.join(site.status(site.db1)['next']))
    join = f'cd /tmp; {join_command(site, "--name n3")} --service'
    assert 'Mount its disk' in fails(host, join)
    guide = DEPLOY / 'guides/trouble.md'
    succeeds(host, 'sudo ' + re.search(r'If n3 was a service, run\s`(.*?)`', guide.read_text())[1])
    printed = succeeds(host, join)
    admit = block(guide, '**Step 4: admit the new disk')
    assert f'on the host of n1 (10.0.0.1):\nnext: {admit}' in printed and 'Ready' not in printed, printed
    succeeds(site.db1, f'sudo {admit}')
    host.power_off()
    host.boot()
    site.wait_healthy()


def change_release(site, deb, commands):
    version = deb.name.split('_')[1].split('-')[0]
    for host in site.nodes:
        root(host, 'rm /home/ann/*.deb')
        run('cp', deb, host.path('/home/ann'))
        printed = succeeds(host, commands.replace('apt install', 'apt install --yes --allow-downgrades'))
        assert block(OPERATE, '**3. Upgrade the node').splitlines()[1] + '\n' in printed.replace('\r', ''), printed
        site.wait_healthy()
    assert f'All nodes run {version}' in succeeds(site.db1, 'sudo packmaster ctl upgrade check')


def other_places_and_users(site):
    host = site.app
    root(host, 'cp /usr/bin/packmaster /opt')
    assert 'the system empties' in fails(host, 'cd /tmp; sudo /opt/packmaster serve --file t.durus --port 12972 --service')
    succeeds(host, 'test ! -e /tmp/t.packmaster; mkdir /tmp/mine')
    printed = succeeds(host, 'sudo packmaster serve --file /tmp/t.durus --data /tmp/mine --port 12972 --service')
    succeeds(host, re.search('that nightly backup:\nnext: (.*)', printed)[1])
    root(host, 'systemctl start packmaster-backup')


def main():
    need('debootstrap', 'systemd-nspawn', 'ip', 'dpkg-deb')
    with Scene('packages') as scene:
        new, old = package(BINARY, scene.home / 'new'), package(previous_release(), scene.home / 'old')
        with site_for('hosts with a past', [new]) as site:
            install_after_trials(site)
            writers = site.writers()
            for part in root_is_kept_out, only_a_change_restarts, lost_disk:
                step(part.__name__)
                part(site)
            step('the way back, an upgrade, and the way back as the previous release has described it')
            for deb in old, new:
                change_release(site, deb, block(OPERATE, '**3. Upgrade the node'))
            change_release(site, old, f'{APT}; sudo packmaster service /var/lib/packmaster-shop-n?')
            assert writers.check('127.0.0.1:2972')['reconnects'] == 0
            other_places_and_users(site)


if __name__ == '__main__':
    main()
