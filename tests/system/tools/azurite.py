"""Creates a container or a blob in azurite: azurite.py ADDRESS CONTAINER[/BLOB] [TEXT]"""

import base64
import email.utils
import hmac
import http.client
import sys

ACCOUNT = "devstoreaccount1"
# The emulator's key, which Microsoft publishes.
KEY = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="

address, name, *text = sys.argv[1:]
path, body = f"/{ACCOUNT}/{name}", "".join(text).encode()
headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
resource = [f"/{ACCOUNT}{path}"]
if "/" in name:
    headers["x-ms-blob-type"] = "BlockBlob"
else:
    path += "?restype=container"
    resource.append("restype:container")
signed = ["PUT", "", "", str(len(body) or ""), *[""] * 8]
signed += [f"{key}:{value}" for key, value in sorted(headers.items())] + resource
signature = hmac.digest(base64.b64decode(KEY), "\n".join(signed).encode(), "sha256")
headers["Authorization"] = f"SharedKey {ACCOUNT}:{base64.b64encode(signature).decode()}"
connection = http.client.HTTPConnection(address)
connection.request("PUT", path, body, headers)
response = connection.getresponse()
if response.status != 201:
    sys.exit(response.read().decode())
