"""Files of the catalog, as the code of a step asks for them and hands them on while it runs."""

import os
import re

from dagmar import _objects, _records

#: The folder among objects where files of earlier steps wait until the code asks for them.
_ASIDE = "of the run"
#: The folder among objects with links to the files that the code has handed on.
_LINKS = "of the step"
#: Folders that no pattern means.
_NEVER = (".dagmar", ".git")
_WILDCARD = re.compile(r"[*?\[]")
#: The characters of names that the worker would take for those of patterns.
_SPECIAL = re.compile(r"[*?\[{]")


def put(name):
    """Hands on a file, a folder or all files that a pattern names. False if there is none."""
    path = os.path.relpath(name)
    files = _find(".", path)
    if path.startswith(os.pardir) or not files and not os.path.isdir(path):
        return False
    pattern = _SPECIAL.sub(r"[\g<0>]", path) if files == [path] else path
    _records.append([_records.record("put", "file", pattern)])
    if "DAGMAR_OUTPUT" in os.environ:
        for file in files:
            _link(file, os.path.join(_objects.where(), _LINKS, file))
    return True


def get(name, folder):
    """Brings files that a name or a pattern means to their places, or to a folder. Returns their
    paths."""
    name = os.path.normpath(name)
    aside = os.path.join(_objects.where(), _ASIDE)
    found, source = _find(aside, name), aside
    if not found:
        found, source = _find(".", name), "."
    # In a folder, files keep the part of their paths that the pattern leaves open.
    wildcard = _WILDCARD.search(name)
    base = os.path.dirname(name[: wildcard.start()] if wildcard else name)
    places = []
    for path in found:
        place = os.path.join(folder, os.path.relpath(path, base or ".")) if folder else path
        _copy(os.path.join(source, path), place)
        places.append(place)
    return places


def place_of(name, folder):
    """The path to which `get` brings a file or a folder."""
    name = os.path.normpath(name)
    return os.path.join(folder, os.path.basename(name)) if folder else name


def is_pattern(name):
    """Whether a name can mean several files."""
    return _WILDCARD.search(name) is not None


def _find(root, name):
    """The files below a folder that a pattern or the name of a file or a folder means."""
    if os.path.isfile(os.path.join(root, name)):
        return [name]
    if os.path.isabs(name) or name.startswith(os.pardir):
        return []
    if not is_pattern(name):
        name = os.path.join(name, "**", "*")
    from pathlib import Path

    found = (path for path in Path(root).glob(name) if path.is_file())
    names = (path.relative_to(root) for path in found)
    return sorted(str(one) for one in names if not set(_NEVER).intersection(one.parts))


def _link(file, link):
    """Keeps a file that the step may remove before it ends."""
    os.makedirs(os.path.dirname(link), exist_ok=True)
    try:
        if os.path.exists(link):
            os.remove(link)
        os.link(file, link)
    except OSError:
        pass  # It lies on another disk, and has to stay.


def _copy(source, place):
    if os.path.exists(place) and os.path.samefile(source, place):
        return
    # Not at the top: `shutil` loads six native libraries, for which every fork would pay.
    from shutil import copy2

    os.makedirs(os.path.dirname(place) or ".", exist_ok=True)
    # A step that runs beside this one never reads half of a file.
    new = f"{place}.{os.getpid()}.new"
    copy2(source, new)
    os.replace(new, place)
