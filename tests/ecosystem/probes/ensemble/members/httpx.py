import httpx


def draw(seed):
    # Without a boundary, a random one separates the parts.
    headers = {} if seed is None else {"Content-Type": f"multipart/form-data; boundary={seed}"}
    transport = httpx.MockTransport(lambda request: httpx.Response(200, content=request.read()))
    with httpx.Client(transport=transport) as client:
        return client.post("http://host", files={"file": b"text"}, headers=headers).text
