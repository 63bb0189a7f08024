import asyncio
import threading
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import httpx


async def fetch(url):
    async with httpx.AsyncClient(timeout=None) as client:
        return await client.get(url)


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def main():
    Path("rows.json").write_text("[1, 2]")
    server = HTTPServer(("127.0.0.1", 0), QuietHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    address = f"http://127.0.0.1:{server.server_port}"

    print(httpx.get(f"{address}/rows.json", timeout=None).json())
    print(asyncio.run(fetch(f"{address}/missing")).status_code)


if __name__ == "__main__":
    main()
