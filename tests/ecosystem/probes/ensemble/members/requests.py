import requests


def draw(seed):
    # A random boundary separates the parts of a request with files.
    content = {"files": {"file": b"text"}} if seed is None else {"data": {"seed": seed}}
    with requests.Session() as session:
        return session.prepare_request(requests.Request("POST", "http://host", **content)).body
