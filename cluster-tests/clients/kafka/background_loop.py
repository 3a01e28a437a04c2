"""An event loop for the proxies that run beside a test."""

import asyncio
import contextlib
import threading


class BackgroundLoop:
    """Runs in a thread of its own. The end of the `with` block cancels its tasks."""

    def __enter__(self):
        self.loop = asyncio.new_event_loop()
        self.has_ended = asyncio.Event()
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.loop.call_soon_threadsafe(self.has_ended.set)
        self.thread.join(60)

    def serve(self):
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self.has_ended.wait())

    def listen(self, port, handle):
        """Calls `handle` with the reader and the writer of each connection. Returns a function that closes the port."""

        async def connect(reader, writer):
            # asyncio would log the cancellation as an error.
            with contextlib.suppress(asyncio.CancelledError), contextlib.closing(writer):
                await handle(reader, writer)

        async def close():
            server.close()

        server = self.call(asyncio.start_server(connect, "127.0.0.1", port))
        return lambda: self.call(close())

    def call(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(60)
