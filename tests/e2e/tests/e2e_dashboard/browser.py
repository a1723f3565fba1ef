"""Headless Chromium, driven over the pipe of its DevTools protocol with keys and clicks as a user makes them."""

import base64
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

PATIENCE_S = 90
LOOK_PAUSE_S = 0.1
FLAGS = """--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update
    --disable-sync --disable-extensions --disable-dev-shm-usage --disable-lcd-text --no-proxy-server --remote-debugging-pipe""".split()
CONTROL = 2


class Refused(Exception):
    """The browser could not do it, as between two pages."""


def run(*words):
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def equip(home, files, with_certificate):
    """Has the browser believe the cluster's authority, and maybe show the user's certificate without asking."""
    store = home / ".pki/nssdb"
    store.mkdir(parents=True)
    run("certutil", "-d", f"sql:{store}", "-N", "--empty-password")
    run("certutil", "-d", f"sql:{store}", "-A", "-n", "cluster", "-t", "C,,", "-i", files / "authority.pem")
    if not with_certificate:
        return
    bundle = home / "user.p12"
    run("openssl", "pkcs12", "-export", "-in", files / "user.pem", "-inkey", files / "user-key.pem", "-passout", "pass:", "-out", bundle)
    run("pk12util", "-d", f"sql:{store}", "-i", bundle, "-W", "")
    always = {"auto_select_certificate": {"https://*,*": {"setting": {"filters": [{}]}}}}
    (home / "Default").mkdir()
    (home / "Default/Preferences").write_text(json.dumps({"profile": {"content_settings": {"exceptions": always}}}))


class Browser:
    def __init__(self, files, with_certificate=False):
        program = shutil.which("chromium") or shutil.which("chromium-browser")
        assert program, "chromium is missing: run scripts/setup.sh test"
        home = Path(tempfile.mkdtemp(dir=files))
        equip(home, files, with_certificate)
        flags = [*FLAGS, f"--user-data-dir={home}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        self.log = home / "log"
        self.process = subprocess.Popen(
            ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >"$HOME/log" 2>&1', "sh", program, *flags, "about:blank"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True,
            env={"PATH": os.environ["PATH"], "HOME": home, "TMPDIR": home})
        self.read, self.number, self.session, self.faults = b"", 0, {}, []

    def __enter__(self):
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)
        self.call("Runtime.enable")
        self.call("Log.enable")
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        self.call("Emulation.setDeviceMetricsOverride", width=1360, height=760, deviceScaleFactor=1, mobile=False)
        return self

    def __exit__(self, *_):
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def receive(self):
        while b"\0" not in self.read:
            more = select.select([self.process.stdout], [], [], PATIENCE_S)[0] and self.process.stdout.read(1 << 20)
            assert more, f"chromium does not answer: {self.log.read_text()[-2000:]}"
            self.read += more
        message, self.read = self.read.split(b"\0", 1)
        return json.loads(message)

    def call(self, method, **params):
        self.number += 1
        self.process.stdin.write(json.dumps({"id": self.number, "method": method, "params": params, **self.session}).encode() + b"\0")
        while (message := self.receive()).get("id") != self.number:
            told = message.get("params", {})
            if "exceptionDetails" in told or told.get("type") == "error" or told.get("entry", {}).get("source") == "security":
                self.faults.append(told)
        if "error" in message or "exceptionDetails" in message["result"]:
            raise Refused(f"{method}: {message}")
        return message["result"]

    def value(self, expression):
        return self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)["result"].get("value")

    def until(self, expression):
        """Also fails for any exception of the page's, and any breach of its content policy."""
        end = time.monotonic() + PATIENCE_S
        while True:
            try:
                value = self.value(expression)
            except Refused:
                value = None
            assert not self.faults, self.faults
            if value:
                return value
            assert time.monotonic() < end, f"never {expression}; the page says:\n{self.value('document.body.innerText')[:3000]}"
            time.sleep(LOOK_PAUSE_S)

    @staticmethod
    def element(selector, pattern):
        return f"[...document.querySelectorAll({selector!r})].find((it) => RegExp({pattern!r}, 's').test(it.textContent))"

    def sees(self, selector, pattern=""):
        self.until(f"!!{self.element(selector, pattern)}")

    def lacks(self, selector, pattern=""):
        self.until(f"!{self.element(selector, pattern)}")

    def open(self, url):
        self.call("Page.navigate", url=url)

    def go(self, place):
        self.value(f"location.hash = {place!r}")

    def click(self, selector, pattern=""):
        # By the element, not by its place: that may change with the next news.
        self.until(f"({self.element(selector, pattern)}.dispatchEvent(new MouseEvent('click', {{bubbles: true, cancelable: true}})), true)")

    def press(self, key, modifiers=0):
        text = "\r" if key == "Enter" else key if len(key) == 1 and not modifiers else ""
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, text=text, modifiers=modifiers)

    def enter(self, text):
        self.call("Input.insertText", text=text)
        self.press("Enter")

    def picture(self, file, scheme="light"):
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        file.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))
