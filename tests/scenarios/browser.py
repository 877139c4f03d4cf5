"""Chromium, driven by Playwright, as tests/setup/console.sh installs them."""
import functools
import importlib
import os
import shutil
import sys
import unittest
from pathlib import Path

import harness

TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-console-tests")
# A folder for screenshots. Without one, none are taken.
SCREENSHOTS = os.environ.get("TOWLINE_SCREENSHOTS")
TIMEOUT_MS = harness.TIMEOUT * 1000 // 3
PROGRAM = shutil.which("chromium")
# At 800 px, the sidebar leaves the least room.
WIDTHS = [320, 600, 800, 1024, 1280, 1920]
# The focus also stops at the browser and at boxes that scroll.
SPARE_TABS = 6
TRACK_FOCUS = """() => {
  const controls = [...document.querySelectorAll("a, button, input, select, summary")];
  window.unvisited = new Set(controls.filter((control) => control.checkVisibility()));
  window.onkeyup = () => {
    const control = document.activeElement;
    const {top, bottom} = control.getBoundingClientRect();
    if (bottom > 0 && top < innerHeight && getComputedStyle(control).outlineStyle !== "none") unvisited.delete(control);
  };
  // Start before the first control. Focus that wraps around through the browser may return after the key is up.
  document.body.prepend(Object.assign(document.createElement("span"), {tabIndex: -1}));
  document.body.firstChild.focus();
  return unvisited.size;
}"""


@functools.cache
def playwright():
    if not PROGRAM or not (TOOLS / "versions").exists():
        raise unittest.SkipTest("tests/setup/console.sh has not been run")
    sys.path.insert(0, str(TOOLS / "python"))
    module = importlib.import_module("playwright.sync_api")
    module.expect.set_options(timeout=TIMEOUT_MS)
    return module


def expect(actual):
    return playwright().expect(actual)


@functools.cache
def chromium():
    driver = playwright().sync_playwright().start()
    harness.cleanup.callback(driver.stop)
    browser = driver.chromium.launch(executable_path=PROGRAM, args=["--disable-gpu", "--disable-quic"])
    harness.cleanup.callback(browser.close)
    return browser


class Window:
    """A page in a new browser profile. `problems` lists all that a console must never do."""

    def __init__(self, url, **options):
        self.base, self.problems = "/".join(url.split("/")[:3]), []
        self.origins = [self.base]
        self.context = chromium().new_context(**{"viewport": {"width": 1360, "height": 850}} | options)
        self.context.set_default_timeout(TIMEOUT_MS)
        self.page = page = self.context.new_page()
        page.on("pageerror", lambda error: self.problems.append(f"exception: {error}"))
        page.on("dialog", lambda dialog: (self.problems.append(f"dialog: {dialog.message}"), dialog.dismiss()))
        page.on("console", self.on_message)
        page.on("request", self.on_request)
        page.goto(url)

    def on_message(self, message):
        # Chromium logs each refused request. Violations of the content security policy arrive here too.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self.problems.append(f"error: {message.text}")

    def on_request(self, request):
        if not any(request.url.startswith(origin + "/") for origin in self.origins):
            self.problems.append(f"request: {request.url}")

    def visit(self, path):
        self.page.goto(self.base + path)

    def role(self, role, name, within=None):
        return (within or self.page).get_by_role(role, name=name, exact=True)

    def row(self, table, text):
        return self.role("table", table).get_by_role("row").filter(has_text=text)

    def section(self, name):
        self.page.get_by_role("navigation").get_by_role("link", name=name).click()
        expect(self.page.get_by_role("heading", level=1)).to_have_text(name)

    def confirm(self, verb):
        self.role("button", verb, self.page.get_by_role("dialog")).click()
        expect(self.page.get_by_role("dialog")).to_have_count(0)

    def until_live(self):
        expect(self.role("status", "Updates")).to_have_text("Live")

    def cut_off(self, screenshot=None, widths=WIDTHS):
        """Returns the texts and controls that are cut off at any of the widths."""
        size = self.page.viewport_size
        found = []
        for width in widths:
            self.page.set_viewport_size({"width": width, "height": 800})
            self.page.evaluate("document.fonts.ready.then(() => new Promise(requestAnimationFrame))")
            found += [f"{width} px: {text}" for text in self.page.evaluate((harness.HERE / "cut_off.js").read_text())]
            if screenshot:
                self.screenshot(f"{screenshot}-{width}")
        self.page.set_viewport_size(size)
        return found

    def unreachable(self):
        """Presses Tab through the page, and returns the controls that were never in view with a focus ring."""
        for _ in range(self.page.evaluate(TRACK_FOCUS) + SPARE_TABS):
            self.page.keyboard.press("Tab")
        return self.page.evaluate("[...unvisited].filter((left) => left.isConnected).map((left) => left.outerHTML)")

    def accessibility_violations(self):
        self.page.evaluate((TOOLS / "node_modules/axe-core/axe.min.js").read_text() + "; null")
        found = self.page.evaluate("axe.run({preload: false, resultTypes: ['violations']})")["violations"]
        return [f"{rule['id']}: {node['html'][:200]}" for rule in found for node in rule["nodes"]]

    def screenshot(self, name):
        if SCREENSHOTS and not self.page.is_closed():
            self.page.screenshot(path=Path(SCREENSHOTS, f"{name}.png"))


class BrowserTest(unittest.TestCase):
    def window(self, url, **options):
        window = Window(url, **options)
        self.addCleanup(window.context.close)
        self.addCleanup(window.screenshot, f"end-of-{self._testMethodName}")
        self.addCleanup(lambda: self.assertEqual(window.problems, []))
        return window

    def console(self, client, path=None, **options):
        """Returns a window that is logged in as the user of a client."""
        url = client.tow("console", "--print-url").out
        window = self.window(url.replace("/#", f"{path or '/'}#"), **options)
        window.until_live()
        return window
