"""The page in headless Chromium, in every state of a real cluster. Leaves screenshots in target/monitoring/screenshots."""
import base64
import itertools
import shutil
from pathlib import Path
from unittest.mock import patch

from selenium import webdriver
from selenium.webdriver import ActionChains, Keys

from playground import TOOLS, Playground, wait_for

SHOTS = TOOLS / 'screenshots'
AXE = next(TOOLS.glob('lib/*/site-packages/axe_playwright_python/axe.min.js')).read_text()


class Browser(webdriver.Chrome):
    def __init__(self):
        options = webdriver.ChromeOptions()
        for option in ['--headless', '--no-sandbox', '--disable-gpu', '--hide-scrollbars', '--no-proxy-server', '--disable-dev-shm-usage']:
            options.add_argument(option)
        options.set_capability('goog:loggingPrefs', {'browser': 'ALL'})
        super().__init__(options, webdriver.ChromeService(shutil.which('chromedriver')))

    def value(self, expression):
        return self.execute_script(f'return {expression}')

    def text(self, selector):
        return self.value(f'document.querySelector("{selector}")?.innerText ?? ""')

    def wait_text(self, selector, text):
        wait_for(f'{text!r} in {selector}', lambda: text in self.text(selector))

    def emulate(self, width, scheme):
        self.execute_cdp_cmd('Emulation.setDeviceMetricsOverride', dict(width=width, height=800, deviceScaleFactor=1, mobile=False))
        self.execute_cdp_cmd('Emulation.setEmulatedMedia', dict(features=[dict(name='prefers-color-scheme', value=scheme)]))

    def shoot(self, file, scale=1):
        self.value('scrollTo(0, 0)')
        clip = dict(x=0, y=0, width=self.value('innerWidth'), height=self.value('document.body.scrollHeight'), scale=scale)
        shot = self.execute_cdp_cmd('Page.captureScreenshot', dict(captureBeyondViewport=True, clip=clip))
        file.write_bytes(base64.b64decode(shot['data']))


def check(browser, state, texts):
    """The page must get to this state by itself, without being loaded again."""
    for selector, text in texts.items():
        browser.wait_text(selector, text)
    backgrounds = set()
    for width, scheme in itertools.product([1280, 390], ['light', 'dark']):
        name = f'{state}-{width}-{scheme}'
        browser.emulate(width, scheme)
        browser.shoot(SHOTS / f'{name}.png')
        assert browser.value('document.documentElement.scrollWidth') <= width, f'{name} scrolls sideways'
        # Contrast, labels, landmarks and the order of headings, among others.
        violations = browser.value('axe.run({preload: false, resultTypes: ["violations"]}).then(all => all.violations)')
        assert not violations, (name, [(it['id'], it['nodes'][0]['html'], it['nodes'][0]['failureSummary']) for it in violations])
        backgrounds.add(browser.value('getComputedStyle(document.body).backgroundColor'))
    assert len(backgrounds) == 2, backgrounds
    print(f'ok: {state}')


def check_keyboard(browser, play):
    reached = []
    for _ in range(3):
        ActionChains(browser).send_keys(Keys.TAB).perform()
        reached.append(browser.value('document.activeElement.href'))
    assert reached == [play.url('n2'), play.url('n3'), play.url('n1', '/?minutes=1')], reached
    before = browser.text('#answered')
    wait_for('an update', lambda: browser.text('#answered') != before)
    assert browser.value('document.activeElement.href') == reached[-1], 'an update has taken the focus'
    print('ok: keyboard')


def check_without_scripts(browser, play):
    first = browser.current_window_handle
    browser.switch_to.new_window()
    browser.execute_cdp_cmd('Emulation.setScriptExecutionDisabled', dict(value=True))
    browser.get(play.url('n1'))
    assert browser.value('typeof refresh') == 'undefined'
    for text in ['Degraded', 'What to run', 'n3.toml', 'master', 'last answer', 'Next pack', 'elected']:
        assert text in browser.text('body'), text
    assert browser.value('document.querySelector(".line.mean").getTotalLength()') > 0
    browser.close()
    browser.switch_to.window(first)
    print('ok: without JavaScript')


def check_wrong_clock(browser, play):
    library = next(Path('/usr/lib').glob('*/faketime/libfaketimeMT.so.1'))
    play.kill('n3')
    with patch.dict(play.env, LD_PRELOAD=library, FAKETIME='+1h', FAKETIME_DONT_FAKE_MONOTONIC='1'):
        play.launch('n3')
    says = "n3 has a clock that differs from the others by +3"
    browser.wait_text('.advice', says)
    wait_for('n3 to blame its own clock', lambda: says in ''.join(play.status('n3')['next']))
    play.wait_healthy()
    print('ok: wrong clock')


def main():
    SHOTS.mkdir(exist_ok=True)
    with Playground(7310) as play, Browser() as browser:
        play.start()
        play.promote('n3')
        play.write_through('n2')
        browser.get(play.url('n1'))
        # n1 is neither the master nor the client's node.
        browser.wait_text('.charts', 'slowest')
        for name in ('n1', 'n3'):
            play.write_through(name)
        browser.execute_script(AXE)
        check(browser, 'healthy', {'.verdict h2': 'Healthy', '.master h3': 'n3', '.charts': 'slowest'})
        check_keyboard(browser, play)

        play.type('ctl pause')
        check(browser, 'paused', {'.verdict h2': 'paused', '.advice': 'ctl resume'})
        play.type('ctl resume')

        play.type('ctl config set pack.rate 10KB')
        play.type('ctl pack')
        check(browser, 'packing', {'.packs': 'Packing to generation 2', '.events': 'Pack in progress'})
        play.type('ctl config set pack.rate default')
        play.type('ctl config set pack.garbage_share 50')
        browser.wait_text('.events', 'Pack done')

        play.promote('n3')
        play.kill('n3')
        check(browser, 'degraded', {'.verdict h2': 'Degraded', '.nodes .unavailable': 'n3', '.packs': 'at 50 % of garbage'})
        check_without_scripts(browser, play)
        play.kill('n2')
        check(browser, 'unavailable', {'.verdict h2': 'Unavailable', '.advice': 'n2.toml'})
        play.launch('n2')
        play.launch('n3')
        play.quarantine_n3()
        check(browser, 'quarantined', {'.nodes': 'quarantined'})

        policy = browser.value('fetch("/").then(it => it.headers.get("content-security-policy"))')
        assert "default-src 'none'" in policy and 'unsafe' not in policy, policy
        # Violations of the Content-Security-Policy are logged, too. Browsers ask for an icon by themselves.
        complaints = [line for line in browser.get_log('browser') if 'favicon.ico' not in line['message']]
        assert not complaints, complaints
        loaded = browser.value('performance.getEntriesByType("resource").map(it => it.name)')
        assert loaded and all(url.startswith(play.url('n1')) for url in loaded), loaded

        play.launch('n2')
        play.wait_healthy()
        play.kill('n1')
        check(browser, 'silent', {'#stale': 'this node does not answer'})
        play.launch('n1')
        wait_for('the warning to go', lambda: not browser.text('#stale'))
        check_wrong_clock(browser, play)
    print(f'screenshots: {SHOTS}')


if __name__ == '__main__':
    main()
