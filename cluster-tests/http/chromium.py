"""Controls headless Chromium with the DevTools protocol, over a pair of pipes."""

import base64
import json
import os
import select
import subprocess
import tempfile

from harness import wait_until

TIMEOUT_SECONDS = 60


class Chromium:
    """A browser with one tab. It ends with the `with` block, or when this process closes the pipes."""

    def __init__(self, *flags):
        self.flags = flags
        self.last_id = 0
        self.unread = b""
        self.session = {}

    def __enter__(self):
        self.profile = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        flags = ["--headless", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--disable-background-networking"]
        flags += ["--remote-debugging-pipe", f"--user-data-dir={self.profile.name}", "--window-size=1000,800", *self.flags]
        # Chromium reads commands from file descriptor 3 and responds on 4.
        command = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh", *flags]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        tab = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", targetId=tab["targetId"], flatten=True)
        return self

    def __exit__(self, *_):
        self.process.stdin.close()
        try:
            self.process.wait(timeout=10)
        finally:
            self.process.kill()
            self.profile.cleanup()

    def call(self, method, **parameters):
        self.last_id += 1
        request = {"id": self.last_id, "method": method, "params": parameters} | self.session
        self.process.stdin.write(json.dumps(request).encode() + b"\0")
        while (response := self.next_message()).get("id") != self.last_id:
            pass
        if "error" in response:
            raise RuntimeError(f"{method} failed: {response['error']}")
        return response["result"]

    def next_message(self):
        while b"\0" not in self.unread:
            readable, _, _ = select.select([self.process.stdout], [], [], TIMEOUT_SECONDS)
            data = os.read(self.process.stdout.fileno(), 1 << 20) if readable else b""
            if not data:
                raise RuntimeError("Chromium has exited or does not respond")
            self.unread += data
        message, _, self.unread = self.unread.partition(b"\0")
        return json.loads(message)

    def open(self, url):
        self.call("Page.navigate", url=url)
        wait_until(f"{url} to load", lambda: self.evaluate("document.readyState === 'complete' && location.href") == url)

    def evaluate(self, expression):
        """Returns the value of a JavaScript expression, and waits for it if it is a promise."""
        result = self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in result:
            raise RuntimeError(f"the script failed: {result['exceptionDetails']}")
        return result["result"].get("value")

    def save_screenshot(self, path):
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))
