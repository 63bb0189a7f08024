"""Copies the output of `dagmar login`, opens its link, and submits every form as the given user."""

import re
import sys
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener


def confirm(url: str, user: str) -> None:
    browser = build_opener(HTTPCookieProcessor())
    page = browser.open(url).read().decode()
    while form := re.search(r'<form [^>]*action="([^"]+)"', page):
        fields = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page))
        fields.update(login=user, password="any")
        page = browser.open(form[1], urlencode(fields).encode()).read().decode()


for line in sys.stdin:
    print(line, end="")
    if line.startswith("open "):
        confirm(line.split()[1], sys.argv[1])
