"""Takes the picture of the README: five minutes of a playground, with a killed master and a pack."""
from time import sleep

from page import Browser
from playground import NAMES, ROOT, Playground

with Playground(2972) as play:
    play.start()
    master = play.status()['master']
    for name in NAMES:
        play.write_through(name, pause=0.05)
    sleep(80)
    play.kill(master)
    sleep(25)
    play.launch(master)
    sleep(70)
    play.type('ctl config set pack.garbage_share 30')
    sleep(90)
    with Browser() as browser:
        browser.emulate(1280, 'light')
        browser.get(play.url(play.status()['master'], '/?minutes=5'))
        browser.shoot(ROOT / 'deploy/monitoring/page.png', scale=1.5)
