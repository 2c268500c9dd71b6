"""A user of a Django project's admin site: signs in, adds a group, and prints all groups.

Its arguments are the site's URL and the group's name.
"""

from __future__ import annotations

import http.cookiejar
import re
import sys
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, Request, build_opener


def main(site: str, group: str) -> None:
    """Does it."""
    opener = build_opener(HTTPCookieProcessor(http.cookiejar.CookieJar()))

    def fetch(path: str, form: dict[str, str] | None = None) -> str:
        data = urlencode(form).encode() if form else None
        # What the site serves while it is being developed.
        request = Request(site + path, data, {"Host": "localhost", "Referer": site})
        with opener.open(request, timeout=60) as response:
            text: str = response.read().decode()
        return text

    def send(path: str, **form: str) -> None:
        token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', fetch(path))
        if token is None:
            sys.exit(f"{path} has no form")
        fetch(path, {"csrfmiddlewaretoken": token[1], **form})

    send("/admin/login/", username="admin", password="secret", next="/admin/")
    send("/admin/auth/group/add/", name=group)
    print(*re.findall(r'/group/\d+/change/">([^<]+)</a>', fetch("/admin/auth/group/")))


main(*sys.argv[1:])
