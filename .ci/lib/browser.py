"""What the checks of the web console share: a browser, a tab that notes what goes wrong in it, and pictures."""

import contextlib
import os
import pathlib
import re
from collections.abc import Iterator
from typing import Any

from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Dialog, Page, Request, expect, sync_playwright

PAGES = ("overview", "cluster", "listeners", "routes", "policies", "services", "sites", "failures", "budgets", "consumers", "bans", "certificates", "secrets", "configuration", "history", "events", "explain")
SIZES = {"wide": (1920, 1080), "laptop": (1280, 800), "tablet": (860, 1100), "phone": (390, 844)}
WITHIN_MS = 30_000

# Milliseconds from a click in the menu until the page is painted.
OPEN = """async (name) => {
  const frame = () => new Promise(requestAnimationFrame);
  const began = performance.now();
  document.querySelector(`nav a[href="#/${name}"]`).click();
  do await frame(); while (document.querySelector('h1').textContent.toLowerCase() !== name || document.querySelector('main > .empty')?.textContent === 'Loading…');
  await frame();
  return performance.now() - began;
}"""

# What reaches beyond the screen, and numbers, times and addresses that take more than one line.
TORN = r"""() => {
  const found = document.documentElement.scrollWidth > innerWidth ? ['the page scrolls sideways'] : [];
  for (const link of document.querySelectorAll('nav a')) if (link.getBoundingClientRect().right > innerWidth) found.push(link.text);
  const texts = document.createTreeWalker(document.querySelector('main'), NodeFilter.SHOW_TEXT);
  for (let text; (text = texts.nextNode());) {
    if (text.parentElement.closest('pre, .long')) continue;
    for (const word of text.data.matchAll(/(?<!\S)\d[\d.,:]*(?!\S)/g)) {
      const range = new Range();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      if (new Set([...range.getClientRects()].map((part) => part.top)).size > 1) found.push(word[0]);
    }
  }
  return found;
}"""


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    expect.set_options(timeout=WITHIN_MS)
    with sync_playwright() as playwright:
        with contextlib.closing(playwright.chromium.launch(executable_path="/usr/bin/chromium", args=["--no-sandbox"])) as browser:
            yield browser


def profile(browser: Browser, **options: Any) -> BrowserContext:
    """The browser of one person."""
    context = browser.new_context(viewport=dict(zip(("width", "height"), SIZES["laptop"])), timezone_id="UTC", **options)
    context.set_default_timeout(WITHIN_MS)
    return context


def keep_picture(page: Page, path: os.PathLike, **options: Any) -> None:
    """With `pillow`, it has a third of the size."""
    page.screenshot(path=path, **options)
    with contextlib.suppress(ImportError):
        from PIL import Image

        Image.open(path).convert("RGB").quantize(128, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(path, optimize=True)


class Console:
    """The console in a tab of its own, and everything that went wrong in it or left for elsewhere. `address` ends with a slash."""

    def __init__(self, context: BrowserContext, address: str) -> None:
        self.address, self.page = address, context.new_page()
        self.editor = self.page.get_by_label("Gateway document")
        self.errors: list[str] = []
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("console", self.said)
        self.page.on("dialog", self.opened)
        self.page.on("request", self.asked)

    def said(self, message: ConsoleMessage) -> None:
        # The browser itself notes each response that is no success: the console has to do with those.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self.errors.append(message.text)

    def opened(self, dialog: Dialog) -> None:
        self.errors.append(f"a dialog: {dialog.message}")
        dialog.dismiss()

    def asked(self, request: Request) -> None:
        if not request.url.startswith((self.address, "data:")):
            self.errors.append(f"a request to {request.url}")

    def log_in(self, token: str) -> None:
        self.page.goto(self.address)
        self.page.get_by_label("Token").fill(token)
        self.click("Log in")

    def show(self, page: str) -> None:
        """A page, with its parameters if it has any."""
        self.page.goto(f"{self.address}#/{page}")
        expect(self.page.get_by_role("heading", level=1)).to_have_text(re.compile(page.split("?")[0], re.I))
        expect(self.page.get_by_text("Loading…")).to_have_count(0)

    def time_to_open(self, page: str) -> float:
        """In milliseconds."""
        return self.page.evaluate(OPEN, page)

    def click(self, button: str) -> None:
        self.page.get_by_role("button", name=button).click()

    def sees(self, text: str | re.Pattern) -> None:
        expect(self.page.get_by_text(text).first).to_be_visible()

    def replace(self, old: str, new: str) -> None:
        """In the editor."""
        expect(self.editor).to_have_value(re.compile(re.escape(old)))
        self.editor.fill(self.editor.input_value().replace(old, new))

    def torn(self, name: str, pictures: pathlib.Path | None) -> list[tuple[str, str, str]]:
        """What is cut or torn of the page that is shown, at each size. `pictures` gets all of them, light and dark."""
        found = []
        for size, (width, height) in [*SIZES.items(), ("", SIZES["laptop"])]:
            self.page.set_viewport_size({"width": width, "height": height})
            found += [(name, size, what) for what in self.page.evaluate(TORN)]
            for scheme in ("dark", "light") if pictures and size else ():
                self.page.emulate_media(color_scheme=scheme)
                self.page.screenshot(path=pictures / f"{name}-{size}-{scheme}.png", full_page=True)
        return found
