import threading
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import boto3


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def main():
    Path("bucket").mkdir(exist_ok=True)
    Path("bucket/key").write_text("content")
    server = HTTPServer(("127.0.0.1", 0), QuietHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    address = f"http://127.0.0.1:{server.server_port}"

    s3 = boto3.client("s3", endpoint_url=address, aws_access_key_id="a", aws_secret_access_key="b")
    s3.download_file("bucket", "key", "downloaded")
    print(Path("downloaded").read_text())


if __name__ == "__main__":
    main()
